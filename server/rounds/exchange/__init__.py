"""One exchange between the server and its clients: training, attack, admission and aggregation.

Read `exchange.py` first.
"""
