"""Verifies that a process which is no fork of the driver computes the driver's experiment.

Both compute the same few batches (`trial`), without any effect on the user's files or variables (`isolation` and
`user_state`). `comparison` judges the results.
"""
