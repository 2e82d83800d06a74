"""`fedgen describe`: drafts a schema file for a table, with the types of its columns and their relations.

Read `describe.py` first.
"""
