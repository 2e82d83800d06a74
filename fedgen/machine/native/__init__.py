"""Compiled kernels in C, and what Python needs to call them.

Read `library.py` first.
"""
