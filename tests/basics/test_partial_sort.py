"""The first few values of a stable sort."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen.basics.arrays import first_by_key


@pytest.mark.ci
@given(keys=st.lists(st.integers(0, 6), max_size=30), count=st.integers(0, 32))
@settings(max_examples=100)
def test_they_equal_those_of_a_whole_sort_also_with_ties(keys, count):
    expected = sorted(range(len(keys)), key=keys.__getitem__)[:count]
    assert first_by_key(np.arange(len(keys)), np.array(keys, np.uint32), count).tolist() == expected
