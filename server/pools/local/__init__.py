"""The pool of worker processes on one machine, and the memory that they share.

Read `process_pool.py` first.
"""
