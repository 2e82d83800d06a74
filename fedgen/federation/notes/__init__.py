"""Notes on an experiment before it runs: what will not work as the user expects, and why.

Read `collect.py` first. The notes on a run's outcome are in `fedgen.server.run.notes`.
"""
