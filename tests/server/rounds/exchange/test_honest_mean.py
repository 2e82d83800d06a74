"""How far an aggregate is from the mean of the honest updates: as written down, for every way that rows come."""

from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen import Experiment, run
from fedgen.aggregation.admission import COSINE, DISTANCE, HonestMean
from fedgen.parameters import Layout
from fedgen.rows import LocalRows
from fedgen.server.compare.reading import read_runs
from fedgen.server.compare.table import table_of
from fedgen.tracking.record import RoundRecord
from fedgen.tracking.result import Result


def draws(seed: int, *shape: int) -> torch.Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


@pytest.mark.ci
@given(n=st.integers(2, 6), d=st.integers(1, 90), width=st.sampled_from([1, 7, 64]), seed=st.integers(0, 99))
@settings(max_examples=100, deadline=None)
def test_distance_and_cosine_in_slices_are_those_of_whole_rows(n: int, d: int, width: int, seed: int) -> None:
    rows, aggregate, weights = draws(seed, n, d), draws(seed + 1, d), draws(seed + 2, n).abs().double() + 0.1
    byzantine = torch.arange(n) < n // 2
    found = HonestMean.of(LocalRows(rows, width), weights, byzantine, Layout({"a": (d,)}))
    assert found is not None
    honest = rows[n // 2 :].double()
    mean = weights[n // 2 :] @ honest / weights[n // 2 :].sum()
    apart = found.deviation(aggregate)
    assert apart[DISTANCE] == pytest.approx(float((aggregate - mean).norm() / mean.norm()), rel=1e-4)
    assert apart[COSINE] == pytest.approx(float(torch.cosine_similarity(aggregate.double(), mean, 0)), abs=1e-4)


def test_nothing_is_reported_without_honest_rows_or_norms() -> None:
    rows, layout = LocalRows(torch.zeros(2, 3)), Layout({"a": (3,)})
    assert HonestMean.of(rows, torch.ones(2), torch.tensor([True, True]), layout) is None
    still = HonestMean.of(rows, torch.ones(2), torch.tensor([True, False]), layout)
    assert still is not None
    assert still.deviation(torch.ones(3)) == {}


def run_experiment(folder: Path, clients: int = 3, **aggregation: object) -> Result:
    experiment = Experiment(
        data={"clients": 12},
        federation={"rounds": 2, "cohort": 1.0},
        aggregation={"weights": "equal", **aggregation},
        byzantine={"attack": {"name": "sign_flip", "scale": 2.0}, "clients": clients, "start": 1},
        runtime={"backend": "serial"},
    )
    return run(experiment, folder)


@pytest.mark.ci
def test_sums_of_blocks_give_the_same_result_as_rows(tmp_path: Path) -> None:
    """A trimmed mean that trims nothing is the mean, but sees rows."""
    summed = run_experiment(tmp_path / "sums", rule="mean").records
    seen = run_experiment(tmp_path / "rows", rule="trimmed_mean", f=0).records
    for one, other in zip(summed, seen, strict=True):
        assert one.aggregation == pytest.approx(other.aggregation, abs=1e-5)
    before, after = (record.aggregation for record in summed)
    assert before[DISTANCE] == pytest.approx(0, abs=1e-6), "nobody lies before round 1"
    assert before[COSINE] == pytest.approx(1)
    assert (after[DISTANCE] or 0) > 0.5


@pytest.mark.ci
def test_a_federation_without_byzantine_clients_is_not_compared(tmp_path: Path) -> None:
    assert not any(record.aggregation for record in run_experiment(tmp_path / "run", clients=0, rule="median").records)


@pytest.mark.ci
def test_peers_that_merge_at_once_give_the_same_result_as_one_after_another(tmp_path: Path) -> None:
    """In gossip: the mean over the honest peers of what their inboxes show."""

    def gossip(rule: str) -> list[RoundRecord]:
        experiment = Experiment(
            data={"clients": 8},
            federation={"mode": "gossip", "rounds": 2},
            gossip={"topology": {"name": "complete"}},
            aggregation={"rule": rule, "f": 0},
            byzantine={"attack": {"name": "sign_flip", "scale": 2.0}, "clients": 2, "start": 1},
            runtime={"backend": "serial"},
        )
        return list(run(experiment, tmp_path / rule).records)

    for one, other in zip(gossip("mean"), gossip("trimmed_mean"), strict=True):
        assert one.aggregation == pytest.approx(other.aggregation, rel=1e-3, abs=1e-4)
        assert ((one.aggregation[DISTANCE] or 0) > 0.05) == (one.round > 0)


@pytest.mark.ci
def test_the_report_and_the_comparison_show_the_distance_to_the_honest_mean(tmp_path: Path) -> None:
    result = run_experiment(tmp_path / "run", rule="median", f=3)
    (found,) = read_runs([result.folder])
    distances = [record.aggregation[DISTANCE] for record in result.records]
    assert found.metrics[DISTANCE] == pytest.approx(sum(filter(None, distances)) / 2)
    assert found.points[DISTANCE] == list(enumerate(distances))
    assert table_of([found]).metrics == ("accuracy",), "it leads no table"
    report = (result.folder / "report.html").read_text()
    assert "Cosine between the aggregate" in report
