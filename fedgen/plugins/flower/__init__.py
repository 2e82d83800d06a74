"""Flower apps: a ClientApp as a method, a whole app as a run, and aggregation rules as strategies.

Read `client_app_method.py` first.
"""
