"""The table of combinations: all conflicts are reported at once, and custom components take part."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import pytest

from fedgen import Experiment
from fedgen.basics.idle import NoEffect
from fedgen.contracts.targets import TargetKind
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.methods.feddyn import FedDyn
from fedgen.methods.sgd import LocalSgd
from fedgen.server.cli import main
from fedgen.server.run.loop_choice import check_federation

Tiny = Callable[..., Experiment]


def refusal(tiny: Tiny, **tables: Any) -> list[str]:
    with pytest.raises(SettingError) as caught:
        check_federation(tiny(**tables), begins=True)
    return str(caught.value).splitlines()


def assert_one_line_each(lines: list[str], *conflicts: tuple[str, ...]) -> None:
    assert [sum(all(word in line for word in words) for line in lines) for words in conflicts] == [1] * len(conflicts)
    assert len(lines) == len(conflicts)


def test_check_reports_the_conflicts_of_all_stages(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "many.toml"
    file.write_text(
        'federation = { mode = "gossip", selection = "by_size" }\n'
        'training = { method = "scaffold", optimizer = "adam" }\n'
        'aggregation = { rule = "fltrust", unlearning_samples = 10 }\n'
    )
    assert main(["run", "--check", str(file)]) == 2
    assert_one_line_each(
        capsys.readouterr().err.strip().splitlines(),
        ("by_size", "without a server"),
        ("scaffold", "adam"),
        ("scaffold", "gossip"),
        ("fltrust", "gossip"),
        ("unlearning_samples", "gossip"),
    )


@pytest.mark.ci
def test_conflicts_that_need_the_model_are_reported_with_the_others(tiny: Tiny) -> None:
    assert_one_line_each(
        refusal(
            tiny,
            model={"name": "mlp", "norm": "batch"},
            training={"compression": "sign", "wrappers": [{"name": "ggeur", "start": "none"}]},
            aggregation={"rule": "median"},
            privacy={"epsilon": 8.0},
        ),
        ("epsilon", "running statistics"),
        ("epsilon", "ggeur"),
        ("epsilon", "median"),
        ("epsilon", "compression"),
    )


@pytest.mark.parametrize(
    ("tables", "conflicts"),
    [
        (
            {
                "model": {"label_smoothing": 0.1, "loss": "mean_squared_error"},
                "training": {"engine": "native", "precision": "bf16"},
            },
            [("label_smoothing", "mean_squared_error"), ("native", "bf16"), ("one number per sample",)],
        ),
        (
            {
                "data": {"clients": 2},
                "federation": {"cohort": 2},
                "training": {
                    "method": {"name": "spsa", "commutative": True, "pool": 8, "audit_every": 2},
                    "optimizer": {"weight_decay": 0.1},
                    "steps": None,
                },
            },
            [("data.clients = 2",), ("pool", "weight_decay"), ("all messages",), ("weight_decay", "commutative")],
        ),
    ],
    ids=["engine-and-loss", "spsa"],
)
def test_conflicts_of_engines_losses_and_spsa_do_not_hide_each_other(tiny: Tiny, tables: Any, conflicts: Any) -> None:
    assert_one_line_each(refusal(tiny, **tables), *conflicts)


@pytest.mark.ci
def test_secure_aggregation_names_the_networks_that_it_cannot_train(tiny: Tiny) -> None:
    gan = {"name": "gan", "networks": {"name": "gaussian_residual", "channels": 2}, "latent": 4}
    lines = refusal(tiny, model=gan, training={"method": "fedsyn"}, privacy={"sums": "secure"})
    assert_one_line_each(lines, ("secure", "gaussian_residual", "dcgan28"))


def test_another_error_does_not_hide_conflicts(tiny: Tiny) -> None:
    lines = refusal(tiny, data={"clients": 100_000}, training={"method": "feddyn", "proximal": 0.1})
    assert_one_line_each(lines, ("proximal", "feddyn"), ("data.clients = 100000", "training samples"))


class Subclass(FedDyn):
    pass


@dataclass(frozen=True, kw_only=True)
class Declaring(LocalSgd):
    modes: ClassVar[frozenset[str]] = frozenset({"star"})
    target_types: ClassVar[tuple[TargetKind, ...]] = ("numbers",)
    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (
        NoEffect(("training.clip_norm",), " with {part}: it clips by itself", refused=True),
    )


@pytest.fixture
def module(monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.syspath_prepend(Path(__file__).parent)
    return Path(__file__).stem


@pytest.mark.ci
def test_a_subclass_inherits_the_conflicts_of_its_base(tiny: Tiny, module: str) -> None:
    lines = refusal(tiny, training={"method": f"{module}:Subclass", "proximal": 0.1})
    assert_one_line_each(lines, ("proximal", "Subclass", "alpha is the weight"))


def test_a_custom_method_declares_its_limits(tiny: Tiny, module: str) -> None:
    lines = refusal(tiny, training={"method": f"{module}:Declaring", "clip_norm": 1.0}, federation={"mode": "gossip"})
    assert_one_line_each(lines, ("Declaring", "gossip"), ("Declaring", "numbers"), ("clip_norm", "clips by itself"))


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tables", "words"),
    [
        ({"training": {"compression": "top_k"}, "aggregation": {"rule": "median"}}, ("top_k", "median", "stalls")),
        (
            {"training": {"compression": "random_k"}, "aggregation": {"rule": "trimmed_mean", "f": 1}},
            ("random_k", "trimmed_mean", "stalls"),
        ),
        ({"training": {"method": "fednova"}, "privacy": {"epsilon": 8.0}}, ("fednova", "epsilon", "clipped")),
        ({"training": {"method": "fednova"}, "privacy": {"release": "local"}}, ("fednova", "local", "clipped")),
        ({"training": {"method": "feddyn"}, "aggregation": {"rule": "krum"}}, ("feddyn", "krum", "diverge")),
        (
            {"training": {"compression": "power_sgd"}, "model": {"trained": {"name": "subspace", "size": 40}}},
            ("power_sgd", "subspace", "uncompressed"),
        ),
    ],
    ids=str,
)
def test_a_poor_combination_gets_a_note(tiny: Tiny, tables: dict[str, Any], words: tuple[str, ...]) -> None:
    assert_one_line_each(notes(Federation(tiny(**tables))), words)
    for table in tables:
        assert notes(Federation(tiny(**{table: tables[table]}))) == []
