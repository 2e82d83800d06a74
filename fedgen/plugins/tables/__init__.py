"""Tabular data: from the rows of a file to columns and features, with a declared or an inferred schema.

Read `table_source.py` first.
"""
