"""Where the models of gossip peers are kept during a run: in this machine's memory, or on a cluster's nodes.

Read `peer_storage.py` first.
"""
