"""Synthetic tables from marginals: counting values, fitting a mixture to the counts, and sampling rows."""

from __future__ import annotations
