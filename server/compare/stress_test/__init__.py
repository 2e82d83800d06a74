"""The scores of a stress test, as a result, a page and a table for a paper.

Read `result.py` first.
"""
