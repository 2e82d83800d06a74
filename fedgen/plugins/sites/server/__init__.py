"""The server's side of a cross-silo run: the sites, the run manifest and the requests of each round.

Read `deployment.py` first.
May import `store`, `pools`, `rounds`, `superlink`, and `experiment_file.py`.
"""
