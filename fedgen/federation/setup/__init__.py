"""Builds the components that train: the method, its learner, the optimiser and the privacy mechanism.

Read `method_setup.py` first.
"""
