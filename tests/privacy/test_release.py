"""What is done to everything that leaves a participant: no method passes it by."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.torch import load_file

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.privacy.release import clip_rows
from fedgen.settings.experiment import Experiment
from fedgen.tracking.result import Result

pytestmark = pytest.mark.usefixtures("brief_features")

OTHERS = ("spsa", "marginals", "question", "flower", "flower_app", "local", "exact_diffusion")
METHODS = [name for name in registry.members("method") if name not in OTHERS]


GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 4}


def run_with_release(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result], method: str, release: dict[str, Any], **tables: Any
) -> Result:
    """Two rounds of a method with that release."""
    name = f"{method}-{release['name']}-{release.get('multiplier', 0):g}"
    return run_in(tiny(**of(method), privacy={"release": release, "noise": "repeatable"}, **tables), name)


def of(method: str) -> dict[str, Any]:
    """The tables of a small model that the method trains."""
    declared = registry.declared_class("method", method)
    model: dict[str, Any] = {"name": "mlp", "hidden": [8], "norm": "layer"}
    training: dict[str, Any] = {"method": method, "steps": 2, "epochs": None, "batch_size": 4}
    if declared.traits.alternating:
        model = GAN
        training |= {"optimizer": {"name": "adam"}}
    return {"model": model, "training": training}


@pytest.mark.ci
@pytest.mark.parametrize("method", METHODS)
def test_no_method_bypasses_the_noise(
    method: str, tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    """The same clients and clipping, without noise and with a huge one."""
    hashes = {
        run_with_release(tiny, run_in, method, {"name": name, "clip": 0.5, "multiplier": multiplier}).sha256
        for name in ("central", "local")
        for multiplier in (0.0, 1e3)
    }
    # Without noise, both are the same, except in servergen: `local` must clip the discriminators that clients send,
    # whereas `central` clips the gradients that the server derives from them.
    assert len(hashes) == (4 if method == "servergen" else 3)


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("unit", ["participant", "sample"])
@pytest.mark.parametrize("method", METHODS)
def test_every_method_meets_the_target_epsilon(
    method: str, unit: str, tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    """With little and with huge noise: what the ledger counts is the epsilon that was asked for."""
    states = set()
    for wanted in (1e-2, 100.0):
        privacy = {"epsilon": wanted, "unit": unit, "noise": "repeatable"}
        result = run_in(tiny(**of(method), privacy=privacy, federation={"rounds": 3, "cohort": 4}), f"{wanted:g}")
        assert result.privacy is not None
        assert (result.state, result.rounds) == ("completed", 3)
        assert wanted * 0.99 < result.privacy["epsilon"][unit] <= wanted * 1.000001
        states.add(result.sha256)
    assert len(states) == 2


@pytest.mark.ci
@pytest.mark.parametrize("method", ["scaffold", "servergen"])
def test_a_round_without_participants_is_indistinguishable(
    method: str, tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    """One client of twelve on average: in every third round nobody comes, and the noise comes all the same."""
    privacy = {"epsilon": 8.0, "noise": "repeatable"}
    result = run_in(tiny(**of(method), privacy=privacy, federation={"rounds": 8, "cohort": 1}), "few")
    assert 0 in [record.clients.admitted for record in result.records]
    assert not any(record.skipped for record in result.records)
    assert result.state == "completed"


@pytest.mark.ci
@pytest.mark.release(unless=["events"])
@pytest.mark.parametrize("clock", ["rounds", "events"])
def test_peers_send_noisy_models(clock: str, tiny: Callable[..., Experiment], run_in: Callable[..., Result]) -> None:
    gossip = {"federation": {"mode": "gossip", "rounds": 30}, "gossip": {"clock": clock}}
    hashes = {
        run_with_release(tiny, run_in, "sgd", {"name": "local", "multiplier": multiplier}, **gossip).sha256
        for multiplier in (0.0, 1e-3)
    }
    assert len(hashes) == 2


@pytest.mark.ci
def test_the_mean_has_the_noise_that_is_asked_for(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    """With a rate of 0 nothing else is in the model's change: multiplier clip / 12 clients in each of two rounds."""
    still = {"training": {"optimizer": {"name": "sgd", "lr": 1e-9}}, "federation": {"cohort": 12, "rounds": 2}}
    privacy = {"release": {"name": "central", "clip": 3.0, "multiplier": 2.0}}
    noisy = run_in(tiny(**still, privacy=privacy, aggregation={"weights": "equal"}), "noisy")
    plain = run_in(tiny(**still, aggregation={"weights": "equal"}), "plain")
    models = [load_file(result.folder / "model.safetensors") for result in (noisy, plain)]
    change = torch.cat([(models[0][name] - models[1][name]).flatten() for name in models[0]])
    assert float(change.std()) == pytest.approx(2.0 * 3.0 / 12 * 2**0.5, rel=0.1)


REFUSED: dict[str, tuple[dict[str, Any], str]] = {
    "spsa": ({"training": {"method": "spsa", "steps": None}}, "training.method 'spsa': .* sends none"),
    "a median": ({"aggregation": {"rule": "median"}}, 'set aggregation.rule = "mean"'),
    "statistics": (
        {"training": {"wrappers": ["ggeur"]}},
        "statistics are sent before round 0.* set epsilon of the wrapper",
    ),
    "gossip": ({"federation": {"mode": "gossip"}}, 'mode = "gossip": .* trusts a server'),
}


@pytest.mark.parametrize("case", REFUSED)
def test_settings_that_would_leave_data_unprotected_are_refused(case: str, tiny: Callable[..., Experiment]) -> None:
    tables, message = REFUSED[case]
    with pytest.raises(SettingError, match=message):
        Federation(tiny(**tables, privacy={"release": "central"}))


@pytest.mark.ci
def test_rows_that_the_server_derives_are_clipped(tiny: Callable[..., Experiment]) -> None:
    """It alone sees what they are derived of."""
    federation = Federation(tiny(**of("servergen"), privacy={"epsilon": 8.0, "clip": 0.5}))
    rows = torch.full((2, 9), 3.0)
    sent = federation.mechanism_context(torch.arange(2), torch.ones(2), federation.method.layout, 0, reduce="derive")
    assert torch.equal(federation.privacy_mechanism.sent(rows, sent), rows)
    derived = federation.privacy_mechanism.sent(rows, replace(sent, derived=True))
    torch.testing.assert_close(derived.norm(dim=1), torch.full((2,), 0.5))


@pytest.mark.ci
@given(st.floats(0.01, 100), st.integers(0, 2**32))
@settings(max_examples=100)
def test_no_update_norm_exceeds_the_clipping_bound(length: float, seed: int) -> None:
    rows = torch.randn(5, 7, generator=torch.Generator().manual_seed(seed)) * length
    short = clip_rows(rows, length)
    assert (short.norm(dim=1) <= length * 1.0001).all()
    kept = rows.norm(dim=1) < length
    assert torch.equal(short[kept], rows[kept])
