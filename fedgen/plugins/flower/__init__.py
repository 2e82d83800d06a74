"""Flower apps: a ClientApp as a method, a whole app as a run, and every rule as a strategy.

Read `client_app_method.py` first.
"""
