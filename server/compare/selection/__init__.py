"""Selects hyperparameters by a validation metric, and describes that selection.

Read `choose.py` first.
"""
