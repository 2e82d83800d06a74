"""Synthetic tables from marginals: counting values, fitting a mixture to the counts, and sampling rows.

Read `method.py` first.
"""
