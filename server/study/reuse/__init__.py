"""Decides which stored runs of a study are kept, continued or repeated when its command is given again.

Read `command_plan.py` first.
"""
