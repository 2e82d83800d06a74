"""The rounds that the workers run themselves with the collective transport.

Read `rank_commands.py` first. The transport is in `fedgen.server.pools.collective`.
"""
