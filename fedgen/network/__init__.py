"""The simulated network: communication graphs, compression of messages, and the speed and selection of clients.

Real connections are in `fedgen.server.pools` and `fedgen.plugins.sites`. Read `topology/base.py` first.
"""
