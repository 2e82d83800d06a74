"""The figures of a comparison: curves over the rounds, and heat maps over two settings.

Read `figures.py` first.
"""
