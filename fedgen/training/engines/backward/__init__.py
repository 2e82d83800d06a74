"""Explicit backward passes for GANs, with which the engine "stacked" trains them without autograd.

Read `turns.py` first.
"""
