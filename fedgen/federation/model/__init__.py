"""Builds the `Model` of an experiment from its settings: the module, its initial weights and its loss.

Read `model_setup.py` first. The architectures are in `fedgen.models`.
"""
