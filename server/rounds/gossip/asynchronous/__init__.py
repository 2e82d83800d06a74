"""Asynchronous gossip, in which training and messages take ticks of virtual time.

Read `loop.py` first.
"""
