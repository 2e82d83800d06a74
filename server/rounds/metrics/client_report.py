"""The table and the curves of the clients' metrics on their local test sets."""

from math import isnan

import numpy as np
from torch import Tensor

from fedgen.evaluation.metric_names import MetricName, in_words
from fedgen.exhibits import Curve, Curves
from fedgen.federation import Federation
from fedgen.files.delimited import csv_lines
from fedgen.parameters import Tensors
from fedgen.server.formatting import members_of, metric_label, upper_first
from fedgen.server.rounds.honest_clients import honest_among
from fedgen.server.rounds.session import Session
from fedgen.server.store.file_names import CLIENTS

MAX_POINTS = 200
"""The maximum number of clients on a curve, evenly spaced."""


def log_clients(session: Session, tested: Tensor, is_counted: Tensor, values: Tensors) -> None:
    """Write the table of the clients' metrics, and plot each metric for the report.

    Args:
        session: The running federation.
        tested: int64[n], the clients that have a local test set.
        is_counted: bool[n], those of them that the run's metrics cover, as they are honest and present.
        values: {metric: float64[N]} of all clients.
    """
    session.journal.table(CLIENTS, _format_table(session, tested, values))
    if not session.federation.experiment.tracking.report:
        return
    is_honest = honest_among(session.federation, tested, session.run_state.round)
    groups = {"honest": is_counted, "Byzantine": ~is_honest, "absent": is_honest & ~is_counted}
    plotted = [name for name in values if name != "loss"] or list(values)
    for name in plotted:
        figure = _plot_metric(session.federation, name, values[name][tested], groups)
        if figure is not None:
            session.journal.exhibit({"round": session.run_state.round, "by": "run", **figure.to_json()})


def _format_table(session: Session, tested: Tensor, values: Tensors) -> str:
    """Format a CSV line for each client. Undefined metrics stay empty."""
    federation = session.federation
    round = session.run_state.round
    header = ["round", "client", "byzantine", "samples", "held_back", *values]
    is_byzantine = ~honest_among(federation, tested, round)
    columns = [tested, is_byzantine.long(), federation.counts[tested], session.local_test_sizes[tested]]
    columns += [by_client[tested] for by_client in values.values()]
    rows = []
    for cells in zip(*(column.tolist() for column in columns), strict=True):
        rows.append([round, *("" if isnan(cell) else cell for cell in cells)])
    if federation.owners:  # the clients' names, if the data has any
        header.append("name")
        for row, client in zip(rows, tested.tolist(), strict=True):
            row.append(federation.owners[client])
    return csv_lines([header, *rows])


def _plot_metric(federation: Federation, name: str, values: Tensor, groups: Tensors) -> Curves | None:
    """Plot the clients' sorted values[n], a curve per mask in `groups`. Return None if none is defined."""
    is_defined = ~values.isnan()
    if not is_defined.any():
        return None
    members = members_of(federation.experiment.federation.mode)  # "clients" or "peers"
    is_per_cent = federation.units.after({name: float(values[is_defined].max())}).is_per_cent(name)
    scale = 100 if MetricName(name).is_share and not is_per_cent else 1  # a fraction is shown in per cent
    by_group = {group: values[mask & is_defined] for group, mask in groups.items()}
    curves = tuple(_quantile_curve(group, scale * part) for group, part in by_group.items() if len(part))
    caption = f"Evaluated: {int(is_defined.sum())} of {len(values)}; undefined for the others."
    return Curves(
        f"each-client-{name}",
        f"{upper_first(in_words(name))} of each {members.removesuffix('s')} on its own samples",
        curves,
        x_label=f"{members} in order (%)",
        y_label=metric_label(name),
        caption="" if is_defined.all() else caption,
    )


def _quantile_curve(group: str, values: Tensor) -> Curve:
    ordered = values.sort().values.numpy()
    ranks = np.unique(np.linspace(0, len(ordered) - 1, min(len(ordered), MAX_POINTS)).round().astype(int))
    return Curve(group, 100 * (ranks + 0.5) / len(ordered), ordered[ranks])
