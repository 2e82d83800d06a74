"""Small attacked rows are computed once, with the same result as lazy ones."""

import pytest
import torch

from fedgen import run
from fedgen.attacks.omniscient import Along
from fedgen.rows import LocalRows, norms_far_below
from fedgen.server.rounds.exchange import attacked_rows


@pytest.mark.ci
@pytest.mark.parametrize("rule", ["trimmed_mean", "auto"])
def test_the_attack_is_computed_once_and_the_hash_is_that_of_lazy_rows(tiny, tmp_path, monkeypatch, rule):
    first_columns, original = [], Along.__call__

    def counted(self, chunk, columns):
        first_columns.append(columns.start)
        return original(self, chunk, columns)

    monkeypatch.setattr(Along, "__call__", counted)
    experiment = tiny(
        federation={"cohort": 1.0, "rounds": 2},
        aggregation={"rule": rule, "wrappers": ["nnm"], "slice": 256},
        byzantine={"clients": 2, "attack": "alie"},
    )
    computed = run(experiment, tmp_path / "computed")
    assert first_columns.count(0) == 2
    first_columns.clear()
    monkeypatch.setattr(attacked_rows, "MAX_COMPUTED_VALUES", 0)
    assert run(experiment, tmp_path / "lazy").sha256 == computed.sha256
    assert first_columns.count(0) >= 8


@pytest.mark.parametrize(("value", "limit"), [(0.1, 1.0), (1e30, torch.inf), (1e-30, 1e-35), (torch.inf, 1.0)])
def test_norms_are_exact_wherever_admission_could_depend_on_it(value, limit):
    rows = LocalRows(torch.full((2, 100), value))
    assert norms_far_below(rows, limit) is None
