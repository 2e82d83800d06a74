"""The architectures that an experiment can name.

Read `logistic_mlp_cnn.py` first.
"""
