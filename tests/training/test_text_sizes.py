"""The rounded sizes of a GPU's passes."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from fedgen.training.text_sizes import pass_tokens, round_rows, round_scored, round_width


@settings(max_examples=100)
@given(st.integers(1, 10_000))
def test_a_width_grows_by_seven_tokens_or_a_quarter_at_most(tokens):
    width = round_width(tokens)
    assert tokens <= width <= max(tokens + 7, 1.25 * tokens)
    assert round_width(width) == width


@settings(max_examples=100)
@given(st.integers(1, 300), st.integers(1, 10**6), st.integers(0, 1000))
def test_rows_stay_within_the_batch_size_and_gain_less_than_a_unit(count, most, largest_unit):
    rows = round_rows(count, most, largest_unit)
    assert count <= rows <= max(count, most)
    assert rows - count < max(1, min(largest_unit, max(count, 32)))


@settings(max_examples=100)
@given(st.integers(1, 600), st.integers(0, 600))
def test_scored_positions_stay_within_the_width(scored, others):
    assert scored <= round_scored(scored, scored + others) <= scored + others


def test_few_sizes_occur():
    assert len({round_width(tokens) for tokens in range(1, 513)}) == 20
    assert {round_rows(rows, 32, largest_unit=10) for rows in range(1, 33)} == {8, 16, 24, 32}
    assert {round_scored(scored, 128) for scored in range(1, 129)} == {8, 32, 96, 128}


@pytest.mark.parametrize(
    ("width", "dtype", "tokens"),
    [(128, torch.float32, 18_310), (768, torch.float32, 508), (768, torch.bfloat16, 2034), (4096, torch.bfloat16, 256)],
)
def test_a_pass_costs_a_narrow_model_more_tokens(width, dtype, tokens):
    assert pass_tokens(nn.Sequential(nn.Embedding(2, width, dtype=dtype))) == tokens
