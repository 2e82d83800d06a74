"""Data sets of embeddings, which are read from a file, or computed once by a frozen encoder.

Read `encoded.py` first.
"""
