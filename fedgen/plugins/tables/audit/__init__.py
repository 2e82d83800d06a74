"""The privacy audit of a run: attacks on what it releases, reported on a page.

Read `audit.py` first.
May import the packages store, drawing, run and samples, and the modules beside these packages.
"""
