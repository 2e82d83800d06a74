"""SPSA without a server: peers flood their bytes through the graph, and apply them in any order.

Read `loop.py` first.
"""
