"""The tasks of gossip peers for workers that have memory in common with the run: they write their rows where the models
of all peers lie, and return none. A block that is computed again writes the same rows."""

from __future__ import annotations

from dataclasses import dataclass, replace

from torch import Tensor

from fedgen.clients.cohort import Members, Training
from fedgen.clients.merging import Delivery, Merge, MergeReport, merge_peers
from fedgen.clients.peers import TrainedPeers, train_peers
from fedgen.federation import Federation
from fedgen.federation.agreement import Agreement
from fedgen.leaves import Held
from fedgen.machine.device import place_rows
from fedgen.parameters import Tensors


@dataclass(frozen=True, kw_only=True)
class TrainingInPlace(Training):
    """into[N, d]: takes the models after training."""

    into: Tensor


@dataclass(frozen=True)
class MergeInPlace:
    """into {name: [N, ...]}: takes these parts of the state after the merge."""

    merge: Merge
    into: Tensors


def train_in_place(federation: Federation, training: TrainingInPlace, members: Members) -> TrainedPeers:
    """`train_peers`, whose own models have no rows."""
    trained = train_peers(federation, training, members)
    models = trained.models.value
    place_rows(training.into, trained.report.clients, models.own)
    return replace(trained, models=Held(replace(models, own=models.own.new_empty(0))))


def merge_in_place(agreement: Agreement, shared: MergeInPlace, delivery: Delivery) -> MergeReport:
    """`merge_peers`, whose state has only what `into` does not take."""
    report = merge_peers(agreement, shared.merge, delivery)
    for name in report.state.keys() & shared.into.keys():
        place_rows(shared.into[name], report.receivers, report.state[name])
    return replace(report, state={name: rows for name, rows in report.state.items() if name not in shared.into})
