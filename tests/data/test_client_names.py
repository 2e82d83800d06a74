"""Clients of data that say whose samples are whose have names, wherever a person reads of them."""

import csv
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from fedgen import load_experiment, run
from fedgen.contracts import Block, Broadcast, Update
from fedgen.methods.sgd import LocalSgd
from fedgen.server.cli import main
from fedgen.server.report.clients import client_table
from fedgen.server.report.run_record import RunFolder
from fedgen.server.report.tables import event_rows
from fedgen.server.store.logs import read_lines
from fedgen.settings.experiment import Experiment

OWNERS = ["=Basel", "Bern", "Universitätsspital Zürich"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three hospitals, of which one, the last by its name, sends what nobody can use."""
    place = tmp_path_factory.mktemp("names")
    rows = [
        f"{OWNERS[number % 3]},{number % 7},{number * number % 11},{'ill' if number % 7 > 2 else 'well'}"
        for number in range(120)
    ]
    (place / "people.csv").write_text("\n".join(["hospital,a,b,state", *rows]), encoding="utf-8")
    experiment = Experiment(
        data={
            "dataset": {"name": "table", "path": str(place / "people.csv"), "client": "hospital", "label": "state"},
            "clients": 3, "partition": "natural", "client_test": 0.3,
        },
        model={"name": "logistic"}, federation={"rounds": 4, "cohort": 3}, runtime={"backend": "serial"},
        byzantine={"clients": [2], "attack": "garbage"},
    )  # fmt: skip
    run(experiment, place / "run")
    return place / "run"


@pytest.mark.ci
def test_output_files_contain_client_names(folder: Path) -> None:
    with (folder / "clients.csv").open(encoding="utf-8", newline="") as file:
        assert [line["name"] for line in csv.DictReader(file)] == ["'=Basel", *OWNERS[1:]]
    rejected = [event for event in read_lines(folder / "events.jsonl") if event["event"] == "rejected"]
    assert {(event["client"], event["name"]) for event in rejected} == {(2, OWNERS[2])}


@pytest.mark.ci
def test_events_about_several_clients_list_names_and_numbers(folder: Path, tmp_path: Path) -> None:
    admitted = [event for event in read_lines(folder / "events.jsonl") if event["event"] == "admitted"]
    assert [(event["clients"], event["names"]) for event in admitted] == [([0, 1], OWNERS[:2])] * 4
    experiment = load_experiment(folder / "resolved.toml").replace(
        byzantine={"clients": 1, "redraw": True, "attack": "sign_flip"}, aggregation={"rule": "krum"}
    )
    again = run(experiment, tmp_path / "run").folder
    logged = read_lines(again / "events.jsonl")
    for kind in ("admitted", "aggregated", "byzantine"):
        events = [event for event in logged if event["event"] == kind]
        assert len(events) == 4
        assert all(event["names"] == [OWNERS[client] for client in event["clients"]] for event in events)
    [drawn, *_] = [words for _, kind, words in event_rows(RunFolder.read(again)) if kind == "byzantine"]
    assert drawn in [f"clients {name}" for name in OWNERS]


@pytest.mark.ci
def test_a_loss_that_is_not_finite_has_the_name_of_its_client(
    folder: Path, tmp_path: Path, registered: Callable[..., Any]
) -> None:
    class Odd(LocalSgd):
        def client_update(self, broadcast: Broadcast, block: Block) -> Update:
            update = super().client_update(broadcast, block)
            update.metrics["train_loss"][block.clients < 2] = torch.nan
            return update

    registered("method", "odd")(Odd)
    experiment = load_experiment(folder / "resolved.toml").replace(training={"method": "odd"})
    found = RunFolder.read(run(experiment, tmp_path / "run").folder)
    [words, *_] = [words for _, kind, words in event_rows(found) if kind == "not finite"]
    assert words.startswith("train loss of 2 honest clients (first: client =Basel): training diverged")
    assert words.endswith("; metrics train loss; clients =Basel, Bern")


@pytest.mark.ci
def test_figures_of_a_graph_show_client_names(folder: Path, tmp_path: Path) -> None:
    given = ["--set", "federation.mode=gossip", "--set", "gossip.topology=ring", "--set", "byzantine.clients=0"]
    for name, owner in (("named.svg", "Bern"), ("numbered.svg", "1")):
        more = ["--set", "data.partition=iid"] if owner == "1" else []
        out = tmp_path / name
        assert main(["topology", str(folder / "resolved.toml"), "--out", str(out), *given, *more]) == 0
        assert f">{owner}</text>" in out.read_text("utf-8")
    experiment = load_experiment(folder / "resolved.toml").replace(
        federation={"mode": "gossip", "rounds": 1}, gossip={"topology": "ring"}, byzantine={"clients": 0}
    )
    run(experiment, tmp_path / "run")
    assert ">Bern</text>" in (tmp_path / "run" / "figures" / "network.svg").read_text("utf-8")


@pytest.mark.ci
def test_the_client_table_of_gossip_has_no_admission_columns(tmp_path: Path) -> None:
    experiment = Experiment(
        data={"clients": 6}, model={"name": "logistic"}, federation={"mode": "gossip", "rounds": 2},
        runtime={"backend": "serial"},
    )  # fmt: skip
    table = client_table(RunFolder.read(run(experiment, tmp_path / "run").folder), most=300)
    assert table is not None
    assert table.heads == ("peer", "samples", "main classes")


@pytest.mark.ci
def test_main_classes_are_readable_if_labels_are_numbers(tmp_path: Path) -> None:
    (tmp_path / "partition.json").write_text("[[0, 1, 2, 3, 4], [5, 6, 7]]")
    labels = np.array([5, 5, 5, 1, 0, 1, 1, 1])
    x = np.zeros((8, 4, 4))
    np.savez(tmp_path / "grey.npz", x_train=x, y_train=labels, x_test=x, y_test=labels)
    experiment = Experiment(
        data={
            "dataset": {"name": "images", "path": str(tmp_path / "grey.npz")},
            "clients": 2,
            "validation": 0.0,
            "partition": {"name": "file", "path": str(tmp_path / "partition.json")},
        },
        model={"name": "logistic", "metrics": ["auc"]},
        federation={"rounds": 2, "cohort": 2},
        runtime={"backend": "serial"},
    )
    result = run(experiment, tmp_path / "run")
    table = client_table(RunFolder.read(result.folder), most=300)
    assert table is not None
    main_classes = [cells[-1] for _, cells in table.rows]
    assert main_classes == ["class 5 (60 %), class 0 (20 %), 1 other (20 %)", "class 1 (100 %)"]
    page = (result.folder / "report.html").read_text(encoding="utf-8")
    assert "test AUC" in page
    assert "Auc" not in page


@pytest.mark.ci
def test_the_report_lists_every_client_with_the_worst_first(folder: Path) -> None:
    table = client_table(RunFolder.read(folder), most=300)
    assert table is not None
    assert table.heads == ("client", "number", "samples", "accuracy", "loss", "admitted", "rejected", "main classes")
    assert (table.order, table.count) == ("accuracy", 3)
    shares = [float(cells[3].removesuffix(" %")) for _, cells in table.rows]
    assert shares == sorted(shares)
    found = {cells[0]: (byzantine, cells[5:7]) for byzantine, cells in table.rows}
    assert found == {OWNERS[0]: ("", ("4", "0")), OWNERS[1]: ("", ("4", "0")), OWNERS[2]: ("Byzantine", ("0", "4"))}
    assert {cells[0]: cells[1] for _, cells in table.rows} == {OWNERS[0]: "0", OWNERS[1]: "1", OWNERS[2]: "2"}
    page = (folder / "report.html").read_text(encoding="utf-8")
    assert f'<th scope="row">{OWNERS[2]}<span class="tag">Byzantine</span></th>' in page
    assert "Bern" in (folder / "figures" / "partition.svg").read_text(encoding="utf-8")


@pytest.mark.ci
def test_samples_without_an_owner_form_a_named_client(tmp_path: Path) -> None:
    rows = [f"{('', 'day', 'heart')[number % 3]},{number % 7},{number % 2}" for number in range(60)]
    (tmp_path / "people.csv").write_text("\n".join(["ward,a,label", *rows]))
    experiment = Experiment(
        data={"dataset": {"name": "table", "path": str(tmp_path / "people.csv"), "missing": "category"},
              "clients": 3,
              "partition": {"name": "natural", "by": "ward"}},
        model={"name": "logistic"}, federation={"rounds": 1, "cohort": 3}, runtime={"backend": "serial"},
    )  # fmt: skip
    table = client_table(RunFolder.read(run(experiment, tmp_path / "run").folder), most=300)
    assert table is not None
    assert {cells[0] for _, cells in table.rows} == {"no ward", "day", "heart"}
