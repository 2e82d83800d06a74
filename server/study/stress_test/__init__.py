"""`fedgen stress`: a study of aggregation rules against a fixed suite of attacks.

Read `stress.py` first. Its scores and tables are in `fedgen.server.compare.stress_test`.
"""
