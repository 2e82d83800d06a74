"""Decides whether a gossip run saves the model of its median honest peer, instead of the mean of the peers' models.

Peers that have not reached a consensus can each be accurate, while the mean of their weights is no better than chance.
"""

from dataclasses import dataclass
from functools import partial
from math import inf, isfinite

import torch
from torch import Tensor

from fedgen.clients.evaluate import measure_samples, state_of
from fedgen.evaluation.measure import finish_metric
from fedgen.evaluation.metric_names import MetricName
from fedgen.federation import Federation
from fedgen.federation.data.evaluation_sets import Evaluation, mix_classes
from fedgen.lazy_samples import subset
from fedgen.machine.device import on_host
from fedgen.parameters import Tensors, canonical
from fedgen.server.formatting import format_metric, leading_metric
from fedgen.server.metric_directions import directions
from fedgen.server.pools.pool import Interrupt
from fedgen.server.rounds.loop import Loop
from fedgen.server.rounds.presence import counted_participants
from fedgen.server.run.trained.scoring import Scorer
from fedgen.server.store.checkpoint import RunState

SHARE_MARGIN = 0.05
"""The lead that the peer needs in a share, such as the accuracy."""

RELATIVE_MARGIN = 0.1
"""The lead that it needs in any other metric, relative to its own value."""

MAX_PEERS = 64
"""Of more honest peers, so many are drawn to find the median one."""

MAX_TRAINING_SAMPLES = 2048


@dataclass(frozen=True)
class ChosenPeer:
    """The peer whose model is saved, and a sentence on why. It may also replace the mean model of the best round."""

    number: int
    reason: str
    replaces_best: bool


def choose_peer(scorer: Scorer, loop: Loop, run_state: RunState) -> ChosenPeer | None:
    """Return the median honest peer if it clearly beats the mean model. Without a comparable score, return None."""
    federation = scorer.federation
    if not federation.run_info.gossip or run_state.round <= 0 or not (measure := _comparable_measure(federation)):
        return None
    honest = counted_participants(federation, run_state)
    peers = mix_classes(honest)[:MAX_PEERS].sort().values.tolist()
    samples = None if len(federation.validation_indices) else _training_samples(federation, honest)
    if len(peers) < 2 or (samples is not None and not len(samples)):
        return None
    sign = -1 if directions(federation)[measure] else 1
    state = {name: value for name, value in run_state.state.items() if name != federation.method_traits.running_mean}

    def score(row: Tensor, peer: int) -> float:
        """Score a model with the other state of a peer. Higher is better."""
        candidate = state_of(federation, state, peer) | {"model": row}
        task = partial(_score_state, measure=measure, samples=samples, round=run_state.round - 1)
        value = scorer(task, {name: on_host(tensor) for name, tensor in candidate.items()})
        return sign * value if isfinite(value) else -inf

    scores = {peer: score(loop.saved_model(federation, run_state, peer), peer) for peer in peers}
    median = sorted(peers, key=scores.__getitem__)[len(peers) // 2]
    if scores[median] == -inf:
        return None
    per_unit = federation.units.after({measure: max(map(abs, filter(isfinite, scores.values())))}).as_fraction(
        measure, 1
    )
    margin = SHARE_MARGIN / per_unit if MetricName.of(measure).is_share else RELATIVE_MARGIN * abs(scores[median])

    def is_beaten(other: float) -> bool:
        return scores[median] > other and scores[median] - other >= margin * (1 - 1e-9)  # which allows for rounding

    of_mean = score(loop.final_model(federation, run_state), median)
    if not is_beaten(of_mean):
        return None
    replaces_best = bool(run_state.best) and is_beaten(score(run_state.best["model"], median))
    own, other = (format_metric(measure, sign * value * per_unit) for value in (scores[median], of_mean))
    reason = (
        f"the saved model{', also as the best one,' if replaces_best else ''} is that of the median honest peer, "
        f"{median}: on {'validation' if samples is None else 'training'} samples it has {own}, and the mean of the "
        f"peers' models {other}"
    )
    return ChosenPeer(median, reason, replaces_best)


def _comparable_measure(federation: Federation) -> str | None:
    """Return the leading measure with a known direction, unless the user's test loop may read the test samples."""
    custom = federation.custom_evaluation
    if custom is not None and custom.findings.ignores_loader:
        return None
    return leading_metric(federation.measures.keys() & directions(federation).keys(), federation.leading_measure)


def _training_samples(federation: Federation, peers: Tensor) -> Tensor:
    """Return the indices of some of these peers' samples. In a private run, none may choose the model."""
    if federation.run_info.private or federation.run_info.noisy_updates or federation.method_traits.own_data:
        return peers[:0]
    return mix_classes(torch.cat([federation.shards[peer] for peer in peers.tolist()]))[:MAX_TRAINING_SAMPLES]


def _score_state(
    federation: Federation,
    interrupt: Interrupt | None,
    state: Tensors,
    measure: str,
    samples: Tensor | None,
    round: int,
) -> float:
    """A task that scores one state on these training samples, or else on the validation set."""
    if interrupt is not None:
        interrupt.check()
    device, dataset = federation.learner.device, federation.dataset
    if samples is None:
        evaluation = next(each for each in federation.evaluations if each.split == "validation")
    else:
        evaluation = Evaluation("validation", subset(dataset.x, samples), subset(dataset.y, samples)).on(device)
    state = {name: canonical(value.to(device)) for name, value in state.items()}
    parts = federation.evaluation_blocks(len(evaluation.y))
    values = torch.cat([measure_samples(federation, state, evaluation, part, round)[measure] for part in parts])
    return finish_metric(federation.measures[measure], values, evaluation.y)
