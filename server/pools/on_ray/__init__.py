"""The pool of Ray workers: the connection to Ray, and the start, supervision and replacement of workers.

Read `ray_pool.py` first.
"""
