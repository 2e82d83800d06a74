"""The work of a block of gossip peers: local training, and merging the models that they have received.

Read `training.py` first, then `merging.py`.
"""
