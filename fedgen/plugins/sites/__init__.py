"""Cross-silo runs: the code at each site, the code at the server, and the SuperLink transport between them.

Read `commands.py` first.
"""
