"""Evaluates each client's model on its local test set: metrics, a table and a curve."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.cohort import BlockClients
from fedgen.clients.evaluate import Measuring, has_own_models, measure_clients, needs_state, triggered_sets
from fedgen.evaluation.measure import BLOCK, is_mean
from fedgen.evaluation.metric_names import ALL_CLIENTS, PERSONALISED, MetricName, Split, Statistic, in_words
from fedgen.exhibits import Curve, Curves
from fedgen.federation import Federation
from fedgen.files.delimited import csv_lines
from fedgen.parameters import Tensors
from fedgen.server.metric_directions import MEANS, OF_CLIENTS, directions
from fedgen.server.pools.pool import Placed
from fedgen.server.rounds.loop import PendingState, Session, state_after
from fedgen.server.rounds.measures import Metrics, honest, honest_participants, without_absent
from fedgen.server.store.file_names import CLIENTS
from fedgen.server.words import members_of, metric_label, upper_first
from fedgen.training.personal_model import HAS_PERSONAL, PERSONAL

MOST_POINTS = 200
"""The maximum number of clients on a curve, evenly spaced."""


def evaluate_clients(
    session: Session,
    state: Tensors,
    kept: Sequence[PendingState],
    may_be_undefined: bool = False,
    counted: Tensor | None = None,
) -> Metrics:
    """Evaluate the uncommitted state on each local test set, log the values, and summarise the counted clients.

    Personalised models are evaluated on their clients' validation samples too, and on those with a trigger.
    By default, the honest clients that are present count.
    """
    federation, round = session.federation, session.run_state.round
    if counted is None:
        counted = without_absent(federation, honest_participants(federation, round), round)
    assigned = HAS_PERSONAL in session.run_state.clients.names or any(HAS_PERSONAL in each.state for each in kept)
    is_personalised = assigned or needs_state(federation) or bool(federation.experiment.model.local_tensors)
    validates = is_personalised and federation.validates_clients
    rates_attack = is_personalised and not federation.run_info.cross_silo and bool(triggered_sets(federation))
    counts: dict[Split, Tensor] = {"test": session.held_out}
    if validates:
        counts["validation"] = torch.tensor([*map(len, federation.client_validation)])
    if rates_attack:
        blocks = list(federation.cohort(0, everyone=True))
    else:
        blocks = _blocks(federation, torch.stack([*counts.values()]).sum(0), assigned or has_own_models(federation))
    values = evaluate_blocks(session, state, kept, blocks, validates, rates_attack) if blocks else {}
    metrics: Metrics = {}
    for number in triggered_sets(federation) if rates_attack else ():
        name = federation.evaluations[number].report_name("accuracy")
        honest_rates = values.pop(name)[counted]
        metrics[str(MetricName.of(name).over("client"))] = float(honest_rates.mean()) if len(honest_rates) else None
    for split, sizes in counts.items():
        measured = sizes.nonzero().flatten()
        if not len(measured):
            continue
        sound = torch.isin(measured, counted)
        prefix = "" if split == "test" else f"{split}_"
        of_split = {
            name.removeprefix(prefix): each for name, each in values.items() if MetricName.of(name).split == split
        }
        of_honest = {name: value[measured[sound]] for name, value in of_split.items()}
        summary = summarise_clients(federation, of_honest, sizes[measured[sound]], may_be_undefined)
        if split == "test":
            _log(session, measured, sound, of_split)
            metrics |= summary | ({PERSONALISED: float(sound.sum())} if is_personalised else {})
        else:
            metrics |= {
                prefix + name: value for name, value in summary.items() if MetricName.of(name).statistic in MEANS
            }
    return metrics


def _log(session: Session, measured: Tensor, sound: Tensor, values: Tensors) -> None:
    is_honest = honest(session.federation, measured, session.run_state.round)
    session.journal.table(CLIENTS, _table(session, measured, is_honest, values))
    if session.federation.experiment.tracking.report:
        for curves in _curves(session.federation, measured, sound, values):
            session.journal.exhibit({"round": session.run_state.round, "by": "run", **curves.to_json()})


def evaluate_blocks(
    session: Session,
    state: Tensors,
    kept: Sequence[PendingState],
    blocks: list[Tensor],
    validates: bool = False,
    rates_attack: bool = False,
) -> Tensors:
    """Return {metric: float64[N]} of the clients' local test sets, with NaN for clients outside the blocks."""
    federation = session.federation
    needs_all_state = needs_state(federation) or federation.learner.model.local_statistics
    names = None if needs_all_state else (PERSONAL, HAS_PERSONAL)

    def members(clients: Tensor) -> BlockClients:
        return BlockClients(clients, state_after(session, clients, kept, names), session.own_state(state, clients))

    items = Placed.of_blocks(blocks, members, [*map(session.node_of, blocks)] if session.pool.remote else ())
    round = session.run_state.round
    values: Tensors = {}
    measuring = Measuring(round + 1, session.shared_state(state), validates=validates, rates_attack=rates_attack)
    results = session.evaluated(measure_clients, items, measuring)
    for clients, metrics in zip(blocks, results, strict=True):
        for name, value in metrics.items():
            blank = torch.full((federation.run_info.clients,), torch.nan, dtype=torch.float64)
            values.setdefault(name, blank)[clients] = value
    return values


def _blocks(federation: Federation, counts: Tensor, differ: bool) -> list[Tensor]:
    """Group the clients with a local test set: as in training if their models differ, else by counts[N]."""
    if differ:
        blocks = [clients[counts[clients] > 0] for clients in federation.cohort(0, everyone=True)]
        return [clients for clients in blocks if len(clients)]
    measured = counts.nonzero().flatten()
    place = counts[measured].cumsum(0) // BLOCK
    return list(measured.split(torch.bincount(place)[place.unique()].tolist())) if len(measured) else []


def summarise_clients(
    federation: Federation, values: Tensors, samples: Tensor, may_be_undefined: bool = False
) -> Metrics:
    """Means, quantiles, mean of the worst tenth, and standard deviation of {metric: float64[n]} on samples[n].

    A metric over whole sets is not defined for every client, such as the AUC of one class; those do not count, and
    another metric says how many are left. `may_be_undefined` treats all metrics so, as a site may not answer.
    """
    lower_is_better = directions(federation)
    measures = federation.learner.model.measures
    metrics: Metrics = {}
    for name, by_client in values.items():
        defined, weights = by_client, samples
        if not is_mean(measures.get(name)) or may_be_undefined:
            defined, weights = by_client[~by_client.isnan()], samples[~by_client.isnan()]
            metrics |= {_of_clients(name, "client_judged"): float(len(defined)), ALL_CLIENTS: float(len(by_client))}
        mean, weighted, *spread = (_of_clients(name, statistic) for statistic in OF_CLIENTS)
        metrics[mean] = float(defined.mean()) if len(defined) else None
        metrics[weighted] = float((defined * weights).sum() / weights.sum()) if len(defined) else None
        if name == "loss" or mean not in lower_is_better or not len(defined):
            continue
        sign = -1 if lower_is_better[mean] else 1
        ordered = (sign * defined).sort().values  # the worst first
        quantiles = [float(ordered.quantile(share)) for share in (0.1, 0.5, 0.9)]
        worst = float(ordered[: -(-len(ordered) // 10)].mean())
        metrics |= dict(zip(spread, [sign * value for value in (*quantiles, worst)], strict=True))
        metrics[_of_clients(name, "client_deviation")] = float(defined.std(correction=0))
    return metrics


def _of_clients(measure: str, statistic: Statistic) -> str:
    return str(MetricName(measure, statistic=statistic))


def _table(session: Session, measured: Tensor, sound: Tensor, values: Tensors) -> str:
    """Format a CSV line for each of measured[n]; sound bool[n] marks honest ones. Undefined metrics stay empty."""
    federation = session.federation
    columns = [
        measured,
        (~sound).long(),
        federation.counts[measured],
        session.held_out[measured],
        *(value[measured] for value in values.values()),
    ]
    rows = [[session.run_state.round, *row] for row in zip(*(column.tolist() for column in columns), strict=True)]
    head = ["round", "client", "byzantine", "samples", "held_back", *values]
    if owners := federation.owners:
        head.append("name")
        rows = [[*row, owners[client]] for row, client in zip(rows, measured.tolist(), strict=True)]
    return csv_lines([head, *(["" if cell != cell else cell for cell in row] for row in rows)])


def _curves(federation: Federation, measured: Tensor, sound: Tensor, values: Tensors) -> list[Curves]:
    """Plot the clients' sorted metrics, honest and Byzantine separately. The loss is shown only if it is alone."""
    shown = [name for name in values if name != "loss"] or list(values)
    members = members_of(federation.experiment.federation.mode)
    figures = []
    for name in shown:
        factor = 100 if MetricName(name).is_share else 1
        groups = {"honest": values[name][measured[sound]], "Byzantine": values[name][measured[~sound]]}
        defined = {group: factor * each[~each.isnan()] for group, each in groups.items()}
        known = tuple(curve for curve in map(_quantile_curve, defined, defined.values()) if curve is not None)
        if known:
            judged = sum(map(len, defined.values()))
            undefined = f"Evaluated: {judged} of {len(measured)}; undefined for the others."
            figures.append(
                Curves(
                    f"each-client-{name}",
                    f"{upper_first(in_words(name))} of each {members[:-1]} on its own samples",
                    known,
                    x_label=f"{members} in order (%)",
                    y_label=metric_label(name),
                    caption="" if judged == len(measured) else undefined,
                )
            )
    return figures


def _quantile_curve(group: str, values: Tensor) -> Curve | None:
    if not len(values):
        return None
    ordered = values.sort().values.numpy()
    places = np.unique(np.linspace(0, len(ordered) - 1, min(len(ordered), MOST_POINTS)).round().astype(int))
    return Curve(group, 100 * (places + 0.5) / len(ordered), ordered[places])
