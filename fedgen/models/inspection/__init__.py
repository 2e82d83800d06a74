"""Follows a forward pass to learn the structure of any module: its head, its features and its frozen layers.

Read `last_layer.py` first.
"""
