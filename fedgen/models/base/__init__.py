"""The base classes of `Model`: its modules and rows, and its evaluation."""
