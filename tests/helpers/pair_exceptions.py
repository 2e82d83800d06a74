"""The pairs of features that are exempt from a criterion of tests/combinations/test_pairs.py, and why."""

DIVERGING_PAIRS = {("gaussian_residual", "optimizer.sgd")}
"""Pairs for which the learning rate of paired.py is too high. The run must say so."""

SLOW_PAIRS = {("method.local", "subset.head")}
