"""A site of a cross-silo deployment: its data, its policy and its side of the method, independent of the transport.

Read `site.py` first.
"""
