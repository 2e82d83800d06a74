"""Keeps credentials out of what is shared.

Read `credentials.py` first.
"""
