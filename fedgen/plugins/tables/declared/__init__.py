"""Reads a table as its schema file declares it.

Read `schema_file.py` first.
"""
