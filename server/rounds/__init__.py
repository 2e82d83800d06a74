"""The round loops of server-based training and of synchronous and asynchronous gossip.

This folder has what the loops of `star/` and `gossip/` share. Read `loop.py` first, then `star/loop.py`.

May import `store`, `pools` and the modules beside these packages; not `run`, `screen` or `report`.
"""
