"""Tests the rows of a table against each other, and words the results."""
