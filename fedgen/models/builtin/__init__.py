"""The architectures that an experiment can name.

Read `networks.py` first.
"""
