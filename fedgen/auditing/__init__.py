"""Attacks on a released table, as pure functions that measure what it leaks about individuals."""
