"""Data sets and their partitioning among clients.

This folder has the base class (`dataset.py`), the partitions (`partition.py`) and what all readers share. The readers
are in the folders below it, by the kind of their samples. Tables are read by `fedgen.plugins.tables`.
"""
