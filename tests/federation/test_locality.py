"""Every method needs no samples but one's own: participants that have no others come to the model of the simulation."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import torch
from paths import ROOT
from torch import Tensor

from fedgen import registry
from fedgen.clients.evaluate import StateToEvaluate
from fedgen.clients.gossip.merge_records import MergeInputs
from fedgen.clients.gossip.training import Mail
from fedgen.contracts import Block, Broadcast, Update
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.data.client_split import ClientSplit
from fedgen.federation.samples import Loaded
from fedgen.methods.sgd import LocalSgd
from fedgen.parameters import Tensors
from fedgen.server.pools.pool import Interrupt, SerialPool
from fedgen.server.rounds.session import Session
from fedgen.server.run.loop_choice import loop_of
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.logs import Journal
from fedgen.settings.experiment import Experiment
from fedgen.spsa.rate_measurement import RadiusRequest, report_radius

pytestmark = pytest.mark.usefixtures("brief_features")

PATIENTS = ROOT / "examples" / "patients.csv"
CLIENTS = 4
ROUNDS = 2

Played = tuple[Tensors, list[dict[str, float | None]]]
"""All that is kept after the last round, and the metrics of every round."""

SIMULATED = "made samples are compared with those that all clients train on"
JUDGED_BY_ALL = {"fedsyn": SIMULATED, "servergen": SIMULATED, "marginals": SIMULATED}
"""Method -> why its states can be judged in a simulation alone; its training needs no more than that of others."""


def cases() -> Iterator[Any]:
    """Every method, and every wrapper around sgd, in each mode that it plays in."""
    named = [(name, {"method": name}) for name in registry.members("method") if not name.startswith("flower")]
    named += [(name, {"method": "sgd", "wrappers": [name]}) for name in registry.members("wrapper")]
    for name, training in named:
        modes = registry.declared_class("method", training["method"]).modes
        for mode in sorted(modes) if isinstance(modes, frozenset) else ("gossip", "star"):
            yield pytest.param(training, mode, id=f"{name}-{mode}")


def experiment(training: dict[str, Any], mode: str) -> Experiment:
    declared = registry.declared_class("method", training["method"])
    if declared.traits.one_shot:
        return Experiment(
            data={"clients": CLIENTS, "dataset": {"name": "table", "path": str(PATIENTS)}, "validation": 0.2},
            training={"block": 1, "method": {"name": training["method"], "epsilon": "none"}},
            federation={"mode": mode},
            gossip={"topology": {"name": "k_regular", "degree": 2}} if mode == "gossip" else {},
            runtime={"backend": "serial"},
            tracking={"report": False},
        )
    model: dict[str, Any] = {"name": "mlp", "hidden": [8], "norm": "layer"}
    if declared.traits.alternating:
        model = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 4}
    elif "wrappers" in training:
        model = {"name": "logistic"}
    if training["method"] == "spsa":  # real sites do not measure the rate, so the simulation must not either
        training = {"method": {"name": "spsa", "measure_lr": False}}
    return Experiment(
        data={"clients": CLIENTS, "partition": {"name": "dirichlet", "alpha": 0.5}, "validation": 0.2},
        model=model,
        training={
            "block": 1,
            "batch_size": 16,
            **({"steps": 2, "engine": "sequential"} if declared.traits.gradients else {}),
            **training,
        },
        federation={"mode": mode, "rounds": ROUNDS, **({"cohort": 3} if mode == "star" else {})},
        gossip={"topology": {"name": "k_regular", "degree": 2}} if mode == "gossip" else {},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def apart(whole: Federation, client: int | None) -> Federation:
    """What a real client has, or for None a real server: its own samples, and of the others what they tell."""
    numbers = whole.validation_indices if client is None else whole.shards[client]
    dataset = whole.dataset
    x = dataset.x[numbers]
    y = dataset.y[numbers]
    tests = {"test_x": x, "test_y": y} if client is not None else {}
    own = replace(dataset, x=x, y=y, places=None, **tests)
    counts, held = whole.client_split.counts, whole.client_split.class_counts
    here = torch.arange(len(numbers))
    if client is None:
        client_split = ClientSplit.of_server(here, counts, torch.zeros_like(counts), held)
    else:
        client_split = ClientSplit.of_client(client, here, here[:0], counts, held)
    return Federation(whole.experiment, Loaded.of(own), client_split)


def alone(rows: Tensor, clients: Tensor) -> Tensor:
    """rows[N, ...] of all peers, of which these know only their own."""
    known = torch.full_like(rows, torch.nan) if rows.is_floating_point() else torch.zeros_like(rows)
    known[clients] = rows[clients]
    return known


class Sites(SerialPool):
    """Every client computes on its own federation, with the state of no other; all else happens at the server."""

    def __init__(self, whole: Federation, server: Federation) -> None:
        super().__init__(server, Interrupt())
        self.pools = [SerialPool(apart(whole, client), Interrupt()) for client in range(CLIENTS)]
        self.common = server.common_state

    def map(self, task: Callable[..., Any], items: Sequence[Any], shared: Any, keep: int = 0) -> Iterator[Any]:
        for item in items:
            who = getattr(item, "clients", getattr(item, "receivers", None))
            if who is None or isinstance(shared, StateToEvaluate):  # the server has the test set
                yield from super().map(task, [item], shared, keep)
            else:
                (client,) = who.tolist()
                yield from self.pools[client].map(task, *self.seen(who, item, shared), keep)

    def seen(self, who: Tensor, item: Any, shared: Any) -> tuple[list[Any], Any]:
        """Items and what they share, as the one peer sees them; in a star all see the same."""
        if isinstance(shared, MergeInputs):
            mail = Mail(shared.messages, item.received).received_only()
            own = {
                name: value if name in self.common else alone(value, who) for name, value in shared.other_state.items()
            }
            own_observations = shared.own_observations and {
                name: alone(value, who) for name, value in shared.own_observations.items()
            }
            shared = replace(
                shared,
                own=alone(shared.own, who),
                other_state=own,
                messages=mail.messages,
                own_observations=own_observations,
            )
            return [replace(item, received=mail.received)], shared
        if shared.broadcast.start.dim() == 2:
            start = alone(shared.broadcast.start, who)
            shared = replace(shared, broadcast=replace(shared.broadcast, start=start))
        return [item], shared


def run_rounds(federation: Federation, pool: SerialPool, folder: Path) -> Played:
    folder.mkdir()
    loop = loop_of(federation.experiment)
    run_state = RunState(-federation.method.setup_rounds, loop.initial_state(federation))
    session = Session(federation, pool, run_state, Journal(folder))
    needs_all_samples = federation.method.state_evaluator() is not None
    metrics = []
    while run_state.round < federation.experiment.federation.rounds:
        record = loop.run_round(session, evaluate=not needs_all_samples)
        if record.evaluated and needs_all_samples:  # the last round is always evaluated
            metrics.append({name: value for name, value in record.metrics.items() if name.startswith("train_")})
        else:
            metrics.append(dict(record.metrics))
    session.journal.close()
    return run_state.tensors(), metrics


def run_twice(whole: Federation, folder: Path) -> tuple[Played, Played]:
    """By a simulation, and by participants that are apart."""
    server = apart(whole, None)
    simulated = run_rounds(whole, SerialPool(whole, Interrupt()), folder / "whole")
    return simulated, run_rounds(server, Sites(whole, server), folder / "apart")


@pytest.mark.ci
@pytest.mark.release(unless=["sgd-star"])
@pytest.mark.parametrize(("training", "mode"), list(cases()))
def test_participants_with_only_their_own_samples_reach_the_same_model(
    training: dict[str, Any], mode: str, tmp_path: Path
) -> None:
    whole = Federation(experiment(training, mode))
    (expected, expected_metrics), (found, found_metrics) = run_twice(whole, tmp_path)
    assert expected.keys() == found.keys()
    for name, value in expected.items():
        assert torch.equal(value, found[name]), name
    assert expected_metrics == found_metrics
    assert (whole.method.state_evaluator() is not None) == (training["method"] in JUDGED_BY_ALL)


@pytest.mark.ci
def test_a_client_measures_the_radius_of_spsa_on_its_own_samples() -> None:
    whole = Federation(experiment({"method": "spsa"}, "star"))
    request = RadiusRequest(whole.method.initial_state(0)["model"], batch_count=2)
    report = report_radius(whole, request, 1)
    assert min(report) > 0
    assert report == report_radius(apart(whole, 1), request, 1)
    assert report != report_radius(whole, request, 2)


@pytest.mark.ci
def test_a_method_that_looks_at_samples_of_others_is_found(registered: Callable[..., Any], tmp_path: Path) -> None:
    @registered("method", "nosy")
    @dataclass(frozen=True, kw_only=True)
    class Nosy(LocalSgd):
        """Adds the mean of all samples in reach to the update."""

        def client_update(self, broadcast: Broadcast, block: Block) -> Update:
            update = super().client_update(broadcast, block)
            return replace(update, rows=update.rows + block.samples.pool_x.mean())

    (expected, _), (found, _) = run_twice(Federation(experiment({"method": "nosy"}, "star")), tmp_path)
    assert not torch.equal(expected["state/model"], found["state/model"])


def test_a_client_with_other_samples_than_it_reported_is_refused() -> None:
    with pytest.raises(SettingError, match=r"client 1.*7 training samples.* 6 "):
        ClientSplit.of_client(1, torch.arange(7), torch.arange(0), torch.tensor([5, 6]), None)
