"""What methods that train a generator show of it, and series of images in the report."""

import base64
import json
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from fedgen import Experiment, run
from fedgen.contracts import ReportContext
from fedgen.exhibits import Images, Table, Text, read
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.server.formatting import human_bytes, leading_metric
from fedgen.server.metric_directions import directions
from fedgen.server.report.exhibits import read_exhibits
from fedgen.server.report.page import write_report
from fedgen.server.store.report_items import MOST_FRAMES


def experiment(method: str | dict[str, Any], mode: str = "star", **tables: dict[str, Any]) -> Experiment:
    base: dict[str, dict[str, Any]] = {
        "data": {"clients": 4},
        "model": {"name": "gan", "networks": {"name": "mlp", "hidden": [16]}, "latent": 8},
        "training": {"method": method, "optimizer": "adam", "keep_optimizer": True, "steps": 1, "batch_size": 8},
        "federation": {"mode": mode, "rounds": 2, "evaluate_every": 1} | ({"cohort": 4} if mode == "star" else {}),
        "runtime": {"backend": "serial"},
        **({"gossip": {"topology": "complete"}} if mode == "gossip" else {}),
    }
    return Experiment(**{name: base.get(name, {}) | tables.get(name, {}) for name in base | tables})


def shown(folder: Path) -> dict[tuple[int, str], Any]:
    """(round, name) -> exhibit of the method."""
    lines = [json.loads(line) for line in (folder / "exhibits.jsonl").read_text().splitlines()]
    return {
        (line["round"], line["name"]): read({key: line[key] for key in line if key not in ("round", "by")})
        for line in lines
    }


def accuracy_of(table: Table) -> float:
    """Of the 3-NN on all test samples, from its accuracy on each class."""
    tested = np.array([row[4] for row in table.rows], float)
    shares = np.array([float(str(row[1]).removesuffix(" %")) / 100 for row in table.rows])
    return float((shares * tested).sum() / tested.sum())


def no_failures(folder: Path) -> bool:
    return "exhibits_failed" not in (folder / "events.jsonl").read_text()


@pytest.mark.release
def test_the_report_shows_samples_traffic_and_the_hardest_classes(tmp_path: Path) -> None:
    settings = experiment("servergen")
    result = run(settings, tmp_path / "run")
    exhibits = shown(tmp_path / "run")
    assert no_failures(tmp_path / "run")
    assert [name for round, name in exhibits if round == 0] == ["generated-words", "generated"]
    picture = exhibits[1, "generated"]
    assert isinstance(picture, Images)
    assert picture.images.shape == (10 * 13, 8, 8)
    assert (picture.columns, picture.split, picture.series) == (13, 3, True)
    federation = Federation(settings)
    x, y = federation.dataset.x, federation.dataset.y
    for label in range(10):
        real = (255 * x[y == label][:3, 0]).round().numpy().astype(np.uint8)
        np.testing.assert_array_equal(picture.images[13 * label : 13 * label + 3], real)
    assert not np.array_equal(picture.images, exhibits[0, "generated"].images)

    words = exhibits[1, "generated-words"]
    assert isinstance(words, Text)
    assert "may reveal training data" in words.text
    lines = [json.loads(line) for line in (tmp_path / "run/metrics.jsonl").read_text().splitlines()]
    assert f"receives {human_bytes(lines[0]['bytes']['down'] / 4)} and sends" in words.text
    assert f"sends {human_bytes(lines[0]['bytes']['up'] / 4)}" in words.text

    table = exhibits[1, "generated-classes"]
    assert isinstance(table, Table)
    assert table.heads == ("class", "TSTR k-NN", "TSTR logistic", "generated", "test samples")
    shares = np.array([[float(str(cell).removesuffix(" %")) / 100 for cell in row[1:3]] for row in table.rows])
    worst = shares.min(1)
    assert (np.diff(worst) >= 0).all()
    assert result.metrics["tstr_knn_accuracy"] == pytest.approx(accuracy_of(table), abs=1e-3)
    assert sum(int(str(row[3])) for row in table.rows) == sum(map(len, federation.shards))


@pytest.mark.release
@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_an_image_generator_without_classes_is_evaluated_by_appearance(mode: str, tmp_path: Path) -> None:
    pixels = np.random.default_rng(0).integers(0, 256, (60, 8, 8))
    np.savez(tmp_path / "grey.npz", x_train=pixels, y_train=np.zeros(60, int), x_test=pixels, y_test=np.zeros(60, int))
    data = {"clients": 4, "dataset": {"name": "images", "path": str(tmp_path / "grey.npz")}, "partition": "iid"}
    settings = experiment("fedsyn", mode, data=data, tracking={"show_real_data": True})
    result = run(settings, tmp_path / "run")
    assert no_failures(tmp_path / "run")
    assert leading_metric(result.metrics) == "coverage"
    assert not [name for name in result.metrics if "tstr" in name or "label" in name]
    assert not [name for name in directions(Federation(settings)) if "tstr" in name or "label" in name]
    exhibits = shown(tmp_path / "run")
    assert [name for round, name in exhibits if round == 1] == [
        "generated-words",
        "generated",
        "generated-copying",
        "generated-copies",
        "generated-nearest",
    ]
    assert "tstr" not in exhibits[1, "generated-words"].text
    assert "nothing to learn" not in " ".join(notes(Federation(settings)))


@pytest.mark.ci
def test_figures_of_standardised_images_look_like_the_originals() -> None:
    tables = {"data": {"clients": 4, "standardise": True}}
    federation = Federation(experiment("servergen", **tables, model={"name": "gan", "latent": 8, "output": "linear"}))
    plain = Federation(experiment("servergen")).dataset
    context = ReportContext(
        0,
        False,
        torch.arange(4),
        "clients",
        federation.dataset,
        100,
        lambda clients: pytest.fail("unused"),
        shows_real_data=True,
    )
    picture = federation.method.exhibits(federation.method.initial_state(0), context)[1]
    assert isinstance(picture, Images)
    for label in range(10):
        real = (255 * plain.x[plain.y == label][:3, 0]).numpy()
        np.testing.assert_allclose(picture.images[13 * label : 13 * label + 3], real, atol=1)


@pytest.mark.ci
@pytest.mark.release(unless=["both-gossip", "discriminator-star"])
@pytest.mark.parametrize("mode", ["star", "gossip"])
@pytest.mark.parametrize("sync", ["both", "discriminator"])
def test_peers_and_clients_show_their_own_generators(mode: str, sync: str, tmp_path: Path) -> None:
    run(experiment({"name": "fedsyn", "sync": sync}, mode), tmp_path / "run")
    assert no_failures(tmp_path / "run")
    words = shown(tmp_path / "run")[1, "generated-words"].text
    members = "clients" if mode == "star" else "peers"
    one = mode == "star" and sync == "both"
    assert ("of the generator." if one else f"the generators of 4 {members}") in words
    assert ("every peer sends each of its neighbours" in words) == (mode == "gossip")


@pytest.mark.ci
@pytest.mark.release(unless=["star"])
@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_generators_of_byzantine_participants_are_neither_shown_nor_evaluated(mode: str, tmp_path: Path) -> None:
    byzantine = {"attack": "label_flip", "clients": 1}
    settings = experiment({"name": "fedsyn", "sync": "discriminator"}, mode, byzantine=byzantine)
    result = run(settings, tmp_path / "run")
    exhibits = shown(tmp_path / "run")
    assert f"the generators of 3 {'clients' if mode == 'star' else 'peers'}" in exhibits[1, "generated-words"].text
    if mode == "star":
        assert result.metrics["tstr_knn_accuracy"] == pytest.approx(
            accuracy_of(exhibits[1, "generated-classes"]), abs=1e-3
        )


@pytest.mark.release
def test_exhibits_do_not_change_the_result(tmp_path: Path) -> None:
    hashes = [
        run(experiment("fedsyn", tracking={"report": report}), tmp_path / str(report)).sha256
        for report in (False, True)
    ]
    assert hashes[0] == hashes[1]


def line(round: int, **keys: Any) -> dict[str, Any]:
    images = Images("i", "Digits", np.full((4, 2, 2), round % 250, np.uint8), columns=2, split=1, series=True, **keys)
    return {"round": round, "by": "method", **images.to_json()}


@pytest.mark.parametrize("rounds", [2, 11, 12, 13, 100])
def test_a_series_keeps_the_first_and_the_last_round_and_some_between(rounds: int) -> None:
    (found,) = read_exhibits([line(round) for round in range(rounds)], [])
    frames = [round for round, _ in found.frames]
    assert len(frames) == min(rounds, MOST_FRAMES)
    assert (frames[0], frames[-1]) == (0, rounds - 1)
    assert frames == sorted(set(frames))
    assert all((images.images == round % 250).all() for round, images in found.frames)
    assert found.title == "Digits"


def test_a_single_round_is_one_figure_and_not_a_series() -> None:
    (found,) = read_exhibits([line(3), line(3)], [])
    assert found.frames == ()


def test_a_damaged_frame_is_named() -> None:
    notices: list[str] = []
    broken = {**line(1), "images": {"shape": [9]}}
    assert read_exhibits([line(0), broken, line(2)], notices) == []
    assert "'i' cannot be understood" in notices[0]


@pytest.mark.release
def test_the_report_shows_a_series_without_a_script(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    run(experiment("fedsyn"), folder)
    (folder / "exhibits.jsonl").write_text("".join(json.dumps(line(round)) + "\n" for round in (-1, 4, 9)))
    page = write_report(folder).read_text()
    assert "<script" not in page
    assert "http" not in page
    inputs = re.findall(r'<input type="radio" name="i" id="(i-\d)"[^>]*?( checked)?>', page)
    assert inputs == [("i-1", ""), ("i-2", ""), ("i-3", " checked")]
    assert re.findall(r'<label for="(i-\d)">(\w+)</label>', page) == [("i-1", "before"), ("i-2", "4"), ("i-3", "9")]
    addresses = re.findall(r'<image href="data:image/png;base64,([^"]+)" width="6" height="5"/>', page)
    assert len(addresses) == 3
    assert all(base64.b64decode(address).startswith(b"\x89PNG") for address in addresses)
    for number in range(1, MOST_FRAMES + 1):
        assert f"input:nth-of-type({number}):checked ~ .frames svg:nth-of-type({number})" in page


@pytest.mark.release
def test_metrics_of_samples_have_one_curve_each_accuracies_first(tmp_path: Path) -> None:
    run(experiment("fedsyn"), tmp_path / "run")
    page = write_report(tmp_path / "run").read_text()
    learning = page[page.index('id="learning"') : page.index('id="clients"')]
    captions = re.findall(r"<figcaption>(.*?)</figcaption>", learning)
    assert captions[:4] == [
        f"TSTR {name}accuracy" for name in ("k-NN ", "k-NN worst class ", "logistic ", "logistic worst class ")
    ]
    assert {"Frechet", "Precision", "Recall", "Density", "Coverage"} < set(captions)
    assert len(captions) == len(set(captions))
    assert "more metrics</summary>" in learning
    assert "test TSTR k-NN accuracy" in page
