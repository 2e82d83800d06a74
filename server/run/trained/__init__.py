"""The trained model of a run: loading it, scoring it, and returning it as a torch module.

Read `trained_model.py` first.
"""
