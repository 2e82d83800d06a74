"""Simulated time and client selection: the speeds and availability of devices, and who trains next.

Read `selection.py` first.
"""
