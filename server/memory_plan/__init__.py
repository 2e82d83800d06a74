"""Estimates the memory that a run needs on a GPU, a node or a cluster, and refuses a run that cannot fit."""
