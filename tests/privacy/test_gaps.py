"""A run has an epsilon only if its noise covers everything in it. Otherwise it is refused, or says why it has none."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

import fedgen
from fedgen import Experiment, Result, SettingError, registry
from fedgen.attacks.base import BaseAttack
from fedgen.contracts import PrivacyCost
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.machine.exact_noise import MORE, clipping_factors
from fedgen.privacy.ledger import Ledger
from fedgen.privacy.release import clip_rows
from fedgen.server.report.page import write_report
from fedgen.server.run.loop_choice import check_federation
from fedgen.server.store.privacy_guarantee import total_epsilon
from fedgen.settings import allowlist

pytestmark = pytest.mark.usefixtures("brief_features")

Tiny = Callable[..., Experiment]
CLIENTS, SAMPLES = {"epsilon": 5.0}, {"epsilon": 5.0, "unit": "sample"}
CENTRAL, LOCAL = ({"release": {"name": name, "multiplier": 5.0}} for name in ("central", "local"))
GGEUR = {"name": "ggeur", "epsilon": 3.0, "clip": 6.0, "upload": "second_moment"}
IMAGES, TABLE = {"name": "images", "path": "images.npz"}, {"name": "table", "path": "rows.csv", "label": "y"}
TEXTS = {"name": "corpus", "train": "rows.csv", "test": "other.csv", "text": "word", "length": 4}


class Peeking(BaseAttack):
    omniscient = True


class Fixed(nn.Flatten):
    def __init__(self) -> None:
        super().__init__()


class Learning:
    def module(self, x: Tensor) -> nn.Module:
        return nn.Flatten()


def attack(name: str, **more: Any) -> dict[str, Any]:
    return {"byzantine": {"clients": [0], "attack": name, **more}}


def data(dataset: dict[str, Any], **keys: Any) -> dict[str, Any]:
    return {"data": {"dataset": {**dataset, **keys}, "clients": 4}}


def encoded(encoder: str = f"{__name__}:Fixed", **keys: Any) -> dict[str, Any]:
    return data({"name": "encoded", "dataset": IMAGES, "encoder": encoder, "norm": "none", **keys})


def tokens(file: str) -> dict[str, Any]:
    model = {"name": "gpt", "width": 8, "layers": 1, "heads": 1}
    return {**data(TEXTS, tokenizer="byte_pairs", parameters={"files": [f"{file}:word"], "pairs": 2}), "model": model}


@pytest.fixture
def private(tiny: Tiny, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Tiny:
    """Return `tiny` with a data directory of small files. It is also the working directory, for "./name"."""
    monkeypatch.chdir(tmp_path)
    x, y = np.random.default_rng(0).integers(0, 256, (60, 8, 8), dtype=np.uint8), np.arange(60) % 2
    np.savez(tmp_path / "images.npz", x_train=x[:40], y_train=y[:40], x_test=x[40:], y_test=y[40:])
    rows = x.reshape(60, -1) / 255
    for name, labels in (("features", y[:40]), ("rare", [2, *y[1:40]])):
        np.savez(tmp_path / f"{name}.npz", x_train=rows[:40], y_train=labels, x_test=rows[40:], y_test=y[40:])
    for name in ("rows", "other"):
        lines = (f"{n % 7},{'ab' * (n % 3 + 1)},{'no' if n % 2 else 'yes'}\n" for n in range(60))
        (tmp_path / f"{name}.csv").write_text("".join(["a,word,y\n", *lines]))

    def make(**tables: dict[str, Any]) -> Experiment:
        tables["data"] = {"validation": 0.0, **tables.get("data", {})}
        return tiny(**tables, runtime={"data_dir": str(tmp_path)})

    return make


GAPS: list[tuple[str, dict[str, Any]]] = [
    ("schema", data(TABLE)),
    ("schema", encoded(dataset=TABLE)),
    ("data.standardise", {"data": {"standardise": True}}),
    ("counts the labels of all samples", {"model": {"class_weights": "balanced"}}),
    ("patches", encoded("patches", parameters={"filters": 2, "size": 3, "patches": 100})),
    ("torch.nn.Module", encoded(f"{__name__}:Learning")),
    ("data.dataset.norm", encoded(norm=10.0)),
    ("data.dataset.norm", data({"name": "features", "norm": 1.0})),
    ("its scale is fitted", encoded(dataset={"name": "encoded", "dataset": IMAGES, "encoder": f"{__name__}:Fixed"})),
    ("the class '2'", data({"name": "features", "path": "rare.npz"})),
    ("vocabulary", tokens("./rows.csv")),
    ("federation.min_clients", {"federation": {"min_clients": 2}}),
    ("amplify", attack("ipm")),
    ("amplify", attack(f"{__name__}:Peeking")),
]


@pytest.mark.ci
@pytest.mark.parametrize(("reason", "tables"), GAPS)
def test_an_uncovered_leak_is_refused_with_a_target_epsilon_and_otherwise_noted(
    reason: str, tables: Any, private: Tiny
) -> None:
    for asking in (CLIENTS, {**CENTRAL, "epsilon_budget": 9.0}):
        with pytest.raises(SettingError, match=reason):
            check_federation(private(**tables, privacy=asking), begins=True)
    federation = check_federation(private(**tables, privacy=CENTRAL), begins=True)
    assert any("reports no epsilon" in note and reason in note for note in notes(federation))
    assert not Federation(private(**tables)).why_no_epsilon


@pytest.mark.parametrize(
    ("reason", "tables"),
    [
        ("stop.on", {"federation": {"stop": {"on": "train_loss"}}, "privacy": LOCAL}),
        ("norm_limit", {"aggregation": {"norm_limit": 0.5}, "privacy": CENTRAL}),
        ("label counts", {"training": {"wrappers": [GGEUR]}, "privacy": LOCAL}),
        ("amplify", {"training": {"wrappers": [GGEUR]}, **attack("mimic")}),
        ("shares of the noise", {"training": {"wrappers": [GGEUR]}, **attack("zeros")}),
    ],
)
def test_a_mechanism_reports_its_own_uncovered_leaks(reason: str, tables: Any, private: Tiny) -> None:
    (gap,) = Federation(private(**tables)).why_no_epsilon
    assert reason in gap


@pytest.mark.ci
@pytest.mark.parametrize(
    "tables",
    [
        {**encoded(), "privacy": SAMPLES},
        {**tokens("other.csv"), "privacy": CLIENTS},
        {**attack("ipm"), "federation": {"min_clients": 2}, "privacy": SAMPLES},
        {**attack(f"{__name__}:Peeking"), "privacy": LOCAL},
        {**attack("sign_flip"), "privacy": CLIENTS},
        {"model": {"name": "gan", "networks": "mlp"}, "training": {"method": "fedsyn"}, "privacy": SAMPLES},
        {**attack("ipm", start=1), "training": {"wrappers": [GGEUR]}},
    ],
)
def test_settings_that_the_noise_covers_keep_their_epsilon(tables: Any, private: Tiny) -> None:
    assert not check_federation(private(**tables), begins=True).why_no_epsilon


@pytest.mark.ci
@pytest.mark.parametrize("name", ["training.proximal", "dataset digits", "optimizer sgd.momentum"])
def test_unclassified_settings_and_components_get_no_epsilon(
    name: str, tiny: Tiny, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(allowlist.TABLE, name)  # type: ignore[arg-type]
    with pytest.raises(SettingError, match=f"{name.split()[-1].split('.')[-1]}.* not classified"):
        check_federation(tiny(privacy=CLIENTS), begins=True)
    assert Federation(tiny(privacy=LOCAL)).why_no_epsilon


def test_every_omniscient_attack_is_classified_as_one() -> None:
    for name in registry.places("attack"):
        row = allowlist.TABLE[f"attack {name}"]
        assert (row is allowlist.OMNISCIENT) == registry.declared_class("attack", name).omniscient, name


@pytest.mark.ci
def test_a_run_with_an_uncovered_leak_has_no_epsilon_and_a_stored_one_loses_it(
    private: Tiny, run_in: Callable[..., Result], tmp_path: Path
) -> None:
    run = run_in(private(**data(TABLE), privacy=LOCAL))
    path = run.folder / "privacy.json"
    record = json.loads(path.read_text())
    assert (record["epsilon"], record["covers"]) == ({"participant": None}, [])
    assert total_epsilon([record], 1e-5, ["participant"]) == {"participant": None}
    earlier = {key: value for key, value in record.items() if key != "withheld"}
    path.write_text(json.dumps(earlier | {"epsilon": {"participant": 2.0}, "covers": ["model"]}))
    assert Result.open(run.folder).privacy == run.privacy == record
    report = write_report(run.folder).read_text()
    assert "No epsilon holds for this run" in report
    assert "the schema was inferred" in report
    assert json.loads((fedgen.export(run.folder, tmp_path / "model") / "card.json").read_text())["privacy"] == "none"


@pytest.mark.ci
def test_a_card_with_an_epsilon_has_no_exact_metric_of_the_clients(
    tiny: Tiny, run_in: Callable[..., Result], tmp_path: Path
) -> None:
    run = run_in(tiny(data={"client_test": 0.2}, privacy=LOCAL))
    card = json.loads((fedgen.export(run.folder, tmp_path / "model") / "card.json").read_text())
    assert card["privacy"]["epsilon"]["participant"]
    assert {*card["metrics"]} == {"accuracy", "loss"}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("model", "training", "covers"),
    [
        ({}, {"wrappers": [GGEUR | {"start": "ridge"}]}, ["model"]),
        (
            {"name": "gan", "networks": {"name": "gaussian_residual", "channels": 2}, "latent": 4},
            {"method": {"name": "fedsyn", "classifiers": [], "judged": 20}, "wrappers": [GGEUR | {"start": "none"}]},
            [],
        ),
    ],
    ids=["noisy", "also-exact"],
)
def test_noisy_statistics_do_not_cover_a_model_that_also_has_exact_ones(
    model: Any, training: Any, covers: list[str], private: Tiny, run_in: Callable[..., Result]
) -> None:
    run = run_in(private(**data(IMAGES), model=model, training=training, federation={"rounds": 0}))
    assert run.privacy["covers"] == covers


@pytest.mark.ci
def test_a_generator_under_a_release_does_not_know_the_label_counts(tiny: Tiny) -> None:
    gan = {"name": "gan", "networks": "mlp"}
    method: Any = Federation(tiny(model=gan, training={"method": "fedsyn"}, privacy=LOCAL)).method
    assert method.label_counts.unique().tolist() == [1]


def test_clipping_is_accurate_for_millions_of_values() -> None:
    rows = torch.full((1, 4_000_003), 0.1)
    assert float(clip_rows(rows, 1.0).double().norm()) == pytest.approx(1, abs=(MORE - 1) / 10)
    assert clipping_factors(rows[None], 1.0).item() == pytest.approx(1 / float(rows.double().norm()), rel=1e-4)


def test_an_exchange_without_clients_charges_nothing() -> None:
    ledger = Ledger().with_charges([PrivacyCost("updates", 1.0, "participant")], torch.empty(0, dtype=torch.int64))
    assert ledger.record(1e-5)["releases"] == []
