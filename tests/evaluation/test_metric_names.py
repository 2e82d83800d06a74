"""Names of metrics as values: every text comes back, and its parts are what people read in it."""

from itertools import product
from typing import get_args

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen.evaluation.metric_names import MetricName, Split, Statistic

MEASURES = ("accuracy", "loss", "auc", "domain_accuracy", "my_own", "f1")


@pytest.mark.ci
@given(st.text(st.sampled_from("ab_"), max_size=9) | st.sampled_from(["client_", "p10", "worst_", "train", "_judged"]))
@settings(max_examples=100)
def test_every_text_survives_parsing_and_formatting(rest: str) -> None:
    for before in ("", "train_", "validation_", "client_", "p10_", "worst_", "client_worst_tenth_", "client_client_"):
        assert str(MetricName.of(before + rest)) == before + rest


@pytest.mark.parametrize(("split", "statistic", "measure"), [*product(get_args(Split), get_args(Statistic), MEASURES)])
def test_every_name_survives_formatting_and_parsing(split: Split, statistic: Statistic, measure: str) -> None:
    name = MetricName(measure, split, statistic)
    assert MetricName.of(str(name)) == name


@pytest.mark.parametrize(
    ("text", "name", "share", "of_participants"),
    [
        ("accuracy", MetricName("accuracy"), True, False),
        ("validation_loss", MetricName("loss", "validation"), False, False),
        ("train_loss", MetricName("loss", "train"), False, False),
        ("validation_worst_accuracy", MetricName("accuracy", "validation", "worst"), True, True),
        ("client_worst_tenth_auc", MetricName("auc", "test", "client_worst_tenth"), False, True),
        ("client_accuracy_judged", MetricName("accuracy", "test", "client_judged"), False, True),
        ("backdoor_rate", MetricName("backdoor_rate"), True, False),
        ("consensus_distance", MetricName("consensus_distance"), False, True),
        ("worst_case_error", MetricName("case_error", "test", "worst"), False, True),
    ],
)
def test_a_metric_name_is_parsed(text: str, name: MetricName, share: bool, of_participants: bool) -> None:
    assert (MetricName.of(text), name.is_share, name.of_participants) == (name, share, of_participants)
    assert str(name) == text
