"""Expands the settings of a sweep into the list of its runs.

Read `plan.py` first.
"""
