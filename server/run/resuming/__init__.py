"""Decides whether a stored run may continue with the present settings, code and data.

Read `run_record.py` first.
"""
