"""Adapts the user's own data sets of PyTorch or Hugging Face, which provide their samples one by one.

Read `imported.py` first.
"""
