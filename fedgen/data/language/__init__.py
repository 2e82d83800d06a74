"""Data sets of texts and conversations, and their tokenizers.

Read `tokenised.py` first.
"""
