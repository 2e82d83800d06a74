"""Infers from the cells of a table how to read it: its usable rows, and the roles and types of its columns.

Read `infer_columns.py` first.
"""
