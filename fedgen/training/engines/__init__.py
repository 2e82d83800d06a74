"""The training engines: interchangeable ways to compute the local steps of a block of clients.

Read `reference.py` first.
"""
