"""The metrics of a round: on held-out samples, on the clients' test sets, and from local training.

Read `held_out_evaluation.py` first. The formulas of the metrics are in `fedgen.evaluation`.
"""
