"""Tests that share an expensive fixture run in one process."""

import pytest


def test_xdist_sees_the_group_of_a_test(request: pytest.FixtureRequest) -> None:
    """Its scheduler reads the group from this marker."""
    assert [marker.args for marker in request.node.iter_markers("xdist_group")] == [("tests/project/test_groups.py",)]
