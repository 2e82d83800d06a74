"""Pools, which compute blocks in this process or on Ray workers; and rows whose slices stay with the workers.

Read `pool.py` first. The other pools are in `local/` and `on_ray/`.

May import `store` and the modules beside these packages.
"""
