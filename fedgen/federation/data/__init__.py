"""Turns the data set of an experiment into the samples of each client and the held-out sets of the server.

Read `client_split.py` first. The readers of files and the partitions themselves are in `fedgen.data`.
"""
