"""Splits a test set off data that have none, and keeps copies of a sample on one side.

Read `holdout.py` first.
"""
