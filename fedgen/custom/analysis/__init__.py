"""Inspects custom code without running it: what it reads, what it can reach, and its hash.

Read `fingerprint.py` first.
"""
