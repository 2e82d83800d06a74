"""Rounds of gossip, in which peers train, send their models to their neighbours, and merge what they receive.

Read `loop.py` first. The work of the peers themselves is in `fedgen.clients.gossip`.
"""
