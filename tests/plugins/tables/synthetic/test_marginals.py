"""The method that makes tables from sums of counts: its rows, its privacy, liars, and where it is refused."""

import re
import shutil
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from paths import ROOT
from stored_runs import STORED

import fedgen
from fedgen.errors import SettingError
from fedgen.exhibits import Curves
from fedgen.plugins.tables.drafting.draft import draft_schema
from fedgen.plugins.tables.synthetic.exhibits import exhibits_of
from fedgen.server.samples.exported import load_generator
from fedgen.server.samples.trained import generators_of_run
from fedgen.server.store.logs import read_lines
from fedgen.settings.experiment import Experiment
from fedgen.tracking.result import Result

PATIENTS = str(ROOT / "examples" / "patients.csv")
TABLES = STORED / "305ab44" / "tables"
"""Runs and exports of that commit, which read ranges off the data, and rows that it drew of them."""


def experiment(method: dict[str, Any] | None = None, **tables: Any) -> Experiment:
    base: dict[str, Any] = {
        "data": {"dataset": {"name": "table", "path": PATIENTS, "client": "hospital"}, "clients": 6},
        "training": {"method": {"name": "marginals", "epsilon": "none", **(method or {})}},
        "runtime": {"backend": "serial"},
        "tracking": {"report": False},
    }
    return Experiment(**{name: base.get(name, {}) | tables.get(name, {}) for name in base | tables})


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Result:
    return fedgen.run(experiment(), tmp_path_factory.mktemp("marginals") / "run")


@pytest.mark.release
def test_rows_are_like_those_of_all_participants(finished: Result) -> None:
    assert finished.rounds == 0
    assert finished.metrics["quality"] > 0.85
    assert finished.metrics["tstr_auc"] > 0.6
    table = generators_of_run(finished.folder).trained.table(fedgen.sample(finished.folder, 300))
    assert [*table] == ["age", "pressure", "smoker", "ward", "diabetes"]
    assert table["age"].dtype == np.int64
    assert {*table["smoker"]} == {"yes", "no"}


@pytest.mark.ci
def test_an_export_draws_the_same_rows(finished: Result, tmp_path: Path) -> None:
    folder = fedgen.export(finished.folder, tmp_path / "generator")
    for where in (None, "ward = heart", ["age >= 60", "smoker=yes"]):
        samples = [
            each.sample(50, seed=3, where=where)
            for each in (load_generator(folder), generators_of_run(finished.folder).trained)
        ]
        np.testing.assert_array_equal(samples[0].x, samples[1].x)
        np.testing.assert_array_equal(samples[0].y, samples[1].y)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("where", "holds"),
    [
        ({"ward": "heart", "diabetes": "yes"}, lambda rows: (rows["ward"] == "heart") & (rows["diabetes"] == "yes")),
        ("age > 70", lambda rows: rows["age"] > 70),
        (["age!=50", "pressure<120"], lambda rows: (rows["age"] != 50) & (rows["pressure"] < 120)),
    ],
)
def test_sampled_rows_satisfy_the_conditions(finished: Result, where: Any, holds: Callable[..., Any]) -> None:
    generator = generators_of_run(finished.folder).trained
    samples = generator.sample(100, where=where)
    assert len(samples.y) == 100
    assert holds(generator.table(samples)).all()


@pytest.mark.ci
@pytest.mark.parametrize(
    ("where", "said"),
    [
        ("wart=heart", "no column 'wart'; did you mean 'ward'"),
        ("ward=hart", "never 'hart'; did you mean 'heart'"),
        ("age=old", "has numbers, and 'old' is not a number"),
        ("heart", "expected COLUMN=VALUE"),
        ("age>1000", "no row"),
    ],
)
def test_conditions_that_no_row_can_meet_are_refused(finished: Result, where: str, said: str) -> None:
    with pytest.raises(SettingError, match=said):
        generators_of_run(finished.folder).trained.sample(5, where=where)


DECLARED = {"dataset": {"name": "table", "path": PATIENTS, "schema": str(Path(PATIENTS).with_suffix(".schema.toml"))}}
ONE = {"dataset": {"name": "table", "path": PATIENTS, "client": "hospital", "ignore": ["ward", "smoker", "pressure"]}}


@pytest.mark.ci
def test_noise_changes_the_rows_and_is_charged_as_asked(run_in: Callable[..., Result]) -> None:
    loud, quiet = (
        run_in(experiment({"epsilon": epsilon}, privacy={"noise": "repeatable"}, data=DECLARED), str(epsilon))
        for epsilon in (0.5, 100.0)
    )
    none = run_in(experiment(data=DECLARED))
    assert len({result.sha256 for result in (loud, quiet, none)}) == 3
    assert loud.metrics["quality"] < quiet.metrics["quality"]
    for result, epsilon in ((loud, 0.5), (quiet, 100.0)):
        spent = generators_of_run(result.folder).run_state.ledger.epsilon(1e-5, "sample")
        assert 0.8 * epsilon < spent <= epsilon + 1e-6
    run_notes = [event["reason"] for event in read_lines(loud.folder / "events.jsonl") if event["event"] == "note"]
    assert any("few for epsilon = 0.5" in each for each in run_notes)
    assert any(re.fullmatch(r"\w+ and \w+: -?\.\d\d in your rows, -?\.\d\d in these", each) for each in run_notes)
    card = load_generator(fedgen.export(loud.folder, loud.folder / "own")).card
    assert card["data"] == {"dataset": "patients", "sha256": None}  # a hash tells whether a row was there


@pytest.mark.release
def test_medians_keep_the_range_of_a_column(run_in: Callable[..., Result]) -> None:
    """Most participants have nobody who is younger than 30."""
    pooled = run_in(experiment({"pooling": "median"}))
    ages = generators_of_run(pooled.folder).trained.table(fedgen.sample(pooled, 500))["age"]
    assert min(ages) < 28
    assert pooled.metrics["quality"] > 0.8


@pytest.mark.release
def test_one_byzantine_client_is_outweighed(run_in: Callable[..., Result]) -> None:
    lie = {"clients": [2], "attack": {"name": "scaling", "scale": 1e3}}
    quality = {
        pooling: run_in(experiment({"pooling": pooling}, byzantine=lie), pooling).metrics["quality"]
        for pooling in ("sum", "bounded")
    }
    assert quality["bounded"] > quality["sum"] + 0.05


@pytest.mark.parametrize(
    ("method", "tables", "said"),
    [
        ({}, {"data": {"dataset": "digits"}}, "makes rows of a table, and the data set is not one"),
        (
            {"epsilon": 1.0},
            {},
            "the schema of 'age', 'pressure', 'smoker', 'ward' and 'diabetes' was inferred from the data",
        ),
        ({}, {"data": ONE}, "has one column beside the label"),
        ({"epsilon": 1.0}, {"data": DECLARED, "federation": {"mode": "gossip"}}, "its noise protects sums"),
        ({"epsilon": 1.0, "pooling": "median"}, {"data": DECLARED}, 'set noise = "each", or epsilon = "none"'),
        ({}, {"federation": {"rounds": 3}}, "finishes in the setup phase"),
        ({}, {"aggregation": {"rule": "median"}}, "set pooling"),
    ],
)
def test_impossible_settings_are_refused(
    method: dict[str, Any], tables: dict[str, Any], said: str, run_in: Callable[..., Result]
) -> None:
    with pytest.raises(SettingError, match=said):
        run_in(experiment(method, **tables))


@pytest.mark.release
def test_the_error_for_an_inferred_schema_includes_a_draft(run_in: Callable[..., Result], tmp_path: Path) -> None:
    """With rules, formulas and steps; columns that the experiment ignores need none."""
    random = np.random.default_rng(0)
    low, more, price, count = random.integers(1, 40, (4, 300))
    days = np.datetime64("2024-01-01") + np.stack([low, low + more])
    cells = [*days, price, count, price * count, 100 * random.integers(10, 99, 300), random.choice(["no", "yes"], 300)]
    header = "ordered,paid,price,count,total,income,back"
    lines = np.column_stack([column.astype(str) for column in cells])
    np.savetxt(tmp_path / "shop.csv", lines, "%s", ",", header=header, comments="")
    dataset = {"name": "table", "path": str(tmp_path / "shop.csv")}
    draft = str(draft_schema(tmp_path / "shop.csv"))
    for line in ("'ordered <= paid',", "total = { from =", "step = 100"):
        assert line in draft
    for keys in ({"training": {"method": {"name": "marginals", "epsilon": 1.0}}}, {"privacy": {"epsilon": 1.0}}):
        with pytest.raises(SettingError) as caught:
            run_in(fedgen.Experiment(data={"dataset": dataset, "clients": 3}, **keys))
        assert draft in str(caught.value)
    ignored = {**dataset, "ignore": ["total", "ordered"]}
    with pytest.raises(SettingError) as caught:
        run_in(experiment({"epsilon": 1.0}, data={"dataset": ignored, "clients": 3}))
    assert "paid = {" in str(caught.value)
    assert "ordered" not in str(caught.value)


@pytest.fixture(scope="module")
def clinic(tmp_path_factory: pytest.TempPathFactory) -> tuple[dict[str, Any], dict[str, np.ndarray]]:
    """(keys of a data set, its columns) of 600 patients, with .5 between age and pressure, .35 between age and days."""
    folder = tmp_path_factory.mktemp("clinic")
    random = np.random.default_rng(5)
    age = random.normal(55, 17, 600).clip(18, 95).round().astype(int)
    pressure = (95 + 0.55 * age + random.normal(0, 14, 600)).round().astype(int)
    days = random.poisson(2 + age / 20) + 1
    ward = random.choice(["heart", "lung", "kidney"], 600)
    ill = np.where(random.random(600) < age / 100, "yes", "no")
    columns = {"age": age, "pressure": pressure, "days": days, "ward": ward, "ill": ill}
    lines = np.column_stack([*columns.values()])
    np.savetxt(folder / "clinic.csv", lines, "%s", ",", header=",".join(columns), comments="")
    (folder / "clinic.toml").write_text(str(draft_schema(folder / "clinic.csv")))
    return {"name": "table", "path": str(folder / "clinic.csv"), "schema": str(folder / "clinic.toml")}, columns


@pytest.mark.release
@pytest.mark.parametrize("epsilon", [0.3, 1.0, 3.0])
def test_a_small_table_keeps_what_the_run_says(
    epsilon: float, clinic: tuple[dict[str, Any], dict[str, np.ndarray]], run_in: Callable[..., Result], tmp_path: Path
) -> None:
    dataset, columns = clinic
    privacy = {"noise": "repeatable"}
    run = run_in(experiment({"epsilon": epsilon}, data={"dataset": dataset, "clients": 4}, privacy=privacy))
    generator = load_generator(fedgen.export(run.folder, tmp_path / "generator"))
    drawn = generator.table(generator.sample(3_000))
    reasons = [event["reason"] for event in read_lines(run.folder / "events.jsonl") if event["event"] == "note"]
    few = next(reason for reason in reasons if "rows are few for epsilon" in reason)
    hidden = 1.0 if "nearly all" in few else float(re.search(r"weaker than ([0-9.]+)", few)[1])
    assert hidden == pytest.approx({0.3: 1.0, 1.0: 0.6, 3.0: 0.2}[epsilon], abs=0.11)
    for other in ("pressure", "days"):
        real, found = (np.corrcoef(table["age"], table[other])[0, 1] for table in (columns, drawn))
        assert found > 2 / 3 * real or real < hidden


@pytest.mark.ci
def test_peers_reach_the_generator_of_server_based_training(finished: Result, run_in: Callable[..., Result]) -> None:
    peers = run_in(experiment(federation={"mode": "gossip"}, gossip={"topology": {"name": "k_regular", "degree": 2}}))
    rows = [fedgen.sample(result.folder, 20).x for result in (finished, peers)]
    np.testing.assert_array_equal(*rows)


class Stop(fedgen.Observer):
    """Ends the run after an exchange before round 0, as Ctrl-C does."""

    def round(self, record: fedgen.RoundRecord) -> None:
        if record.round == -3:
            signal.raise_signal(signal.SIGINT)


@pytest.mark.ci
def test_a_stopped_run_reaches_the_same_generator_and_ledger(run_in: Callable[..., Result], tmp_path: Path) -> None:
    private = experiment({"epsilon": 5.0}, privacy={"noise": "repeatable"}, data=DECLARED)
    whole = run_in(private, "whole")
    with pytest.raises(fedgen.RunStopped):
        fedgen.run(private, tmp_path / "stopped", observers=[Stop()])
    again = fedgen.resume(tmp_path / "stopped")
    assert again.sha256 == whole.sha256
    ledgers = [result.privacy for result in (whole, again)]
    assert ledgers[0]["epsilon"] == ledgers[1]["epsilon"]
    assert len(ledgers[0]["releases"]) == len(ledgers[1]["releases"]) == 4


@pytest.mark.ci
def test_rows_come_straight_from_a_result(finished: Result) -> None:
    generator = fedgen.load_generator(finished.folder)
    np.testing.assert_array_equal(generator.sample(9).x, fedgen.sample(finished, 9).x)
    with pytest.raises(SettingError, match="no row with the label 'yes'"):
        generator.sample(5, labels="yes", where="diabetes=no")


@pytest.mark.release
def test_a_privacy_budget_applies_per_row_if_noise_protects_rows(run_in: Callable[..., Result]) -> None:
    enough = run_in(experiment({"epsilon": 5.0}, privacy={"epsilon_budget": 5.1}, data=DECLARED), "enough")
    assert enough.metrics["quality"] > 0
    short = run_in(experiment({"epsilon": 5.0}, privacy={"epsilon_budget": 3.0}, data=DECLARED), "short")
    assert "for every sample, and privacy.epsilon_budget = 3" in short.message
    with pytest.raises(SettingError, match="has no generator yet"):
        fedgen.sample(short, 5)


@pytest.mark.ci
@pytest.mark.parametrize("name", ["exact", "undeclared"])
def test_stored_runs_and_exports_still_generate_the_same_rows(name: str, tmp_path: Path) -> None:
    folder = Path(shutil.copytree(TABLES, tmp_path / "tables"))
    for path in folder.rglob("resolved.toml"):
        path.write_text(path.read_text().replace("/stored", str(folder / "data")))
    with np.load(folder / f"{name}-rows.npz") as rows:
        for place in (name, f"{name}-generator"):
            found = fedgen.load_generator(folder / place).sample(50, seed=3)
            np.testing.assert_array_equal(found.x, rows["x"])
            np.testing.assert_array_equal(found.y, rows["y"])
    assert fedgen.resume(folder / name).metrics["quality"] > 0.5


@pytest.mark.ci
def test_a_stored_run_resumes_within_its_epsilon(tmp_path: Path) -> None:
    """It was stopped after its second exchange."""
    folder = Path(shutil.copytree(TABLES, tmp_path / "tables"))
    path = folder / "stopped" / "resolved.toml"
    path.write_text(path.read_text().replace("/stored", str(folder / "data")))
    result = fedgen.resume(folder / "stopped")
    assert result.metrics["quality"] > 0.6
    assert 2.5 < result.privacy["epsilon"]["sample"] <= 3
    assert len(fedgen.sample(result, 9).y) == 9


@pytest.mark.release
def test_runs_with_one_share_for_ranks_keep_their_bins_and_their_epsilon(tmp_path: Path) -> None:
    """One is finished, the other was stopped after its second exchange."""
    folder = Path(shutil.copytree(STORED / "0ffbfb4d" / "tables", tmp_path / "tables"))
    for path in folder.rglob("resolved.toml"):
        path.write_text(path.read_text().replace("/stored", str(TABLES / "data")))
    with np.load(folder / "private-rows.npz") as rows:  # the first of so many that none are balanced
        drawn = fedgen.load_generator(folder / "private").sampler.draw_values(torch.arange(40_000) % 2, 3)
        np.testing.assert_array_equal(drawn[:50], rows["x"])
    whole, resumed = (fedgen.resume(folder / name) for name in ("private", "stopped"))
    charged = [{each["what"]: each for each in result.privacy["releases"]} for result in (whole, resumed)]
    assert charged[0] == charged[1]
    assert resumed.privacy["epsilon"]["sample"] == pytest.approx(3, abs=1e-3)
    assert len(fedgen.sample(resumed, 9).y) == 9


@pytest.mark.ci
def test_runs_with_coarser_bins_for_many_labels_keep_them(tmp_path: Path) -> None:
    folder = Path(shutil.copytree(STORED / "37bd3909" / "tables", tmp_path / "tables"))
    path = folder / "kinds" / "resolved.toml"
    path.write_text(path.read_text().replace("/stored", str(folder)))
    with np.load(folder / "kinds-rows.npz") as rows:  # the first of so many that none are balanced
        drawn = fedgen.load_generator(folder / "kinds").sampler.draw_values(torch.arange(40_000) % 8, 3)
        np.testing.assert_array_equal(drawn[:50], rows["x"])


@pytest.mark.parametrize("step", [1, 100, 0.25, 0.001])
def test_a_histogram_of_numbers_on_a_grid_has_no_false_peaks(step: float) -> None:
    rows = {"age": np.tile(step * np.arange(20, 81), 10), "ill": np.tile(["yes", "no"], 305)}
    [picture] = [each for each in exhibits_of(rows, rows, "ill", "", [], True) if isinstance(each, Curves)]
    assert len({*np.asarray(picture.curves[0].y)[:-1].round(6).tolist()}) == 1


@pytest.mark.release
@pytest.mark.parametrize(("noise", "repeats"), [("system", False), ("repeatable", True)])
def test_a_report_claims_equal_hashes_only_with_repeatable_noise(noise: str, repeats: bool, tmp_path: Path) -> None:
    (tmp_path / "rows.csv").write_text(
        "a,b,y\n" + "".join(f"{k % 7},{k % 5},{'no' if k % 2 else 'yes'}\n" for k in range(90))
    )
    numbers = "".join(f'{name} = {{ type = "whole number", range = [0, 9] }}\n' for name in "ab")
    (tmp_path / "own.toml").write_text(f'label = "y"\n[columns]\n{numbers}y = {{ type = "yes/no" }}')
    table = {"name": "table", "path": str(tmp_path / "rows.csv"), "schema": str(tmp_path / "own.toml")}
    experiment = fedgen.Experiment(
        data={"dataset": table, "clients": 2}, training={"method": "marginals"}, privacy={"noise": noise}
    )
    page = fedgen.run(experiment, tmp_path / "run").report.read_text()
    assert ("gives the same hashes" in page, "The noise differs in every run" in page) == (repeats, not repeats)
