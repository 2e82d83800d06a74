"""People read one word for one thing: settings and parts have the same names in tables, pictures and reports."""

import csv
from dataclasses import replace
from pathlib import Path

import pytest
from compared_runs import run_of

from fedgen import registry
from fedgen import run as play
from fedgen.server.compare.labels import column_headings
from fedgen.server.compare.page import write_comparison
from fedgen.server.compare.plots.metric_curves import curve_of
from fedgen.server.compare.plots.scales import scales
from fedgen.server.compare.runs import with_settings
from fedgen.server.compare.table import RunTable, table_of
from fedgen.server.compare.table_formats import as_csv, as_latex, as_markdown, as_text
from fedgen.server.formatting import graph_rows
from fedgen.server.report.header import subtitle
from fedgen.server.report.run_record import RunFolder
from fedgen.server.report.tables import chosen_words
from fedgen.settings.display_names import KINDS, SETTINGS, part_in_words
from fedgen.settings.experiment import Experiment


def known_settings() -> set[str]:
    """Every key of the experiment file, and every parameter of a part with and without the name of the part."""
    found = {f"{name}.{key}" for name, table in Experiment().model_dump().items() for key in table}
    for place, kind in KINDS.items():
        for part, member in registry.members(kind).items():
            for key in registry.parameters(member).model_fields:
                found |= {f"{place}.{key}", f"{place}.{part}.{key}"}
    return found


def test_every_setting_with_a_display_name_exists() -> None:
    assert not SETTINGS.keys() - known_settings()


def test_a_component_has_the_display_name_of_its_own_class() -> None:
    """A subclass does not inherit it."""
    for key, kind in KINDS.items():
        for name in registry.places(kind):
            expected = vars(registry.find(kind, name)).get("display_name", name.replace("_", " "))
            assert part_in_words(key, name) == expected


def test_no_two_settings_have_one_name() -> None:
    assert len({*SETTINGS.values()}) == len(SETTINGS)
    keys = [
        "training.method.clip_norm",
        "training.clip_norm",
        "training.gradient_clipping_norm",
        "byzantine.attack.epsilon",
    ]
    assert [*column_headings([*keys, "privacy.epsilon"], []).values()] == [
        "method clip norm",
        "gradient clipping norm (training.clip_norm)",
        "gradient clipping norm (gradient_clipping_norm)",
        "attack ε",
        "privacy ε",
    ]


def table() -> RunTable:
    runs = [run_of(alpha, method, 0, [0.1, alpha]) for alpha in (0.1, 0.2) for method in ("sgd", "mine:two_steps")]
    return table_of(with_settings(runs))


@pytest.mark.ci
def test_tables_and_legends_say_the_same(tmp_path: Path) -> None:
    found = table()
    assert as_text(found).splitlines()[:2] == [
        "Dirichlet α  method     accuracy (%)  runs",
        "0.1          FedAvg            10.00     1",
    ]
    assert as_markdown(found).splitlines()[3] == "| 0.1 | two steps | 10.00 | 1 |"
    assert r"Dirichlet $\alpha$ & method & accuracy (\%) & runs" in as_latex(found)
    curves = [curve_of(row.runs, "accuracy") for row in found.rows]
    assert [curve and curve.label for curve in curves[:2]] == ["Dirichlet α 0.1, FedAvg", "Dirichlet α 0.1, two steps"]
    page = write_comparison(tmp_path, "study", found).read_text("utf-8")
    assert "<td>FedAvg</td>" in page
    assert "<td>sgd</td>" not in page


def test_machine_readable_files_keep_their_keys(tmp_path: Path) -> None:
    lines = [*csv.DictReader(as_csv(table()).splitlines())]
    found = [(line["data.partition.alpha"], line["training.method"]) for line in lines[:2]]
    assert found == [("0.1", "sgd"), ("0.1", "mine:two_steps")]


def test_fedavg_gets_another_name_under_another_server_optimiser() -> None:
    """FedAdam alone on an axis; where the optimiser has an axis of its own, a method has one name."""
    runs = [run_of(alpha, method, 0, [alpha]) for alpha in (0.1, 0.2) for method in ("sgd", "scaffold")]
    servers = [{"name": name, "lr": 0.1, "momentum": mu} for name, mu in (("sgd", 0.0), ("sgd", 0.9), ("adam", 0.0))]
    several = [
        replace(run, config={**run.config, "federation": {"server_optimizer": server}})
        for run in runs
        for server in servers
    ]
    found = table_of(with_settings(several))
    assert {row.names[[*found.names].index("training.method")] for row in found.rows} == {
        "FedAvg", "FedAvgM", "FedAdam", "SCAFFOLD",
    }  # fmt: skip
    [methods] = [scale for scale in scales(found, []) if scale.name == "method"]
    assert [*methods.words.values()] == ["local SGD", "SCAFFOLD"]


def test_the_label_of_a_parameter_depends_on_its_component() -> None:
    keys = ["data.partition.alpha", "data.partition.per_client"]
    law, classes = ({"data": {"partition": {"name": name}}} for name in ("quantity", "classes"))
    assert [*column_headings(keys, [law]).values()] == ["α", "per client"]
    assert [*column_headings(keys, [classes]).values()] == ["Dirichlet α", "classes per client"]
    assert [*column_headings(keys, [law, classes]).values()] == ["Dirichlet α", "per client"]


@pytest.mark.ci
def test_a_report_begins_with_the_same_names(tmp_path: Path) -> None:
    experiment = Experiment(
        data={"clients": 6},
        federation={"rounds": 2, "cohort": 6},
        aggregation={"rule": "multi_krum", "f": 1},
        byzantine={"attack": "sign_flip", "clients": 1},
    )
    run = RunFolder.read(play(experiment, tmp_path / "star").folder)
    assert subtitle(run) == "FedAvg · star · digits · MLP · Multi-Krum · under sign flip"
    assert ">Byzantine</text>" in (run.folder / "figures" / "trust.svg").read_text("utf-8")
    gossip = experiment.replace(
        model={"metrics": ["accuracy", "auc"]},
        federation={"mode": "gossip"},
        gossip={"topology": {"name": "k_regular", "degree": 5}},
        byzantine={"clients": 0},
    )
    run = RunFolder.read(play(gossip, tmp_path / "gossip").folder)
    assert subtitle(run) == "local SGD · gossip · digits · MLP · Multi-Krum"
    assert graph_rows(run.network.facts if run.network else {})[0] == ("topology", "k-regular")
    assert chosen_words(run) == "chosen by validation metrics"
