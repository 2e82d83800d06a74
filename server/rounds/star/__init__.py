"""Rounds with a server, which is synchronous or buffers its updates (FedBuff).

Read `loop.py` first.
"""
