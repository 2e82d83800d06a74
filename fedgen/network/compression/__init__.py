"""Compression of updates: the compressors, and the channel that applies one to the rows of a block.

Read `base.py` first.
"""
