"""Trials, which run a model, a loss or a metric on a few samples before training, to learn how to use it.

Read `probing.py` first.
"""
