"""The processes that execute the runs of a study, and how many of them fit on a machine or a cluster.

Read `run_pool.py` first.
"""
