"""What a run of SPSA without a server reports at its end: the traffic of every link, and weights near the limit."""

from dataclasses import dataclass

import numpy as np
import torch

from fedgen.basics.amounts import human_bytes
from fedgen.basics.notes import Topic
from fedgen.exhibits import Table
from fedgen.files.delimited import csv_lines
from fedgen.parameters import Tensors
from fedgen.server.rounds.session import Session
from fedgen.server.store.file_names import LINKS
from fedgen.spsa.exhibits import SECTION
from fedgen.spsa.gossip.flooding import Flood
from fedgen.spsa.gossip.network import mark_required_receivers
from fedgen.spsa.method import Spsa
from fedgen.spsa.weight_grid import Grid

SHOWN_LINKS = 20
"""The number of links in the report's table of traffic."""


@dataclass(frozen=True)
class LinkTraffic:
    """The bytes that a directed link has carried in the whole run."""

    sender: int
    receiver: int
    size_bytes: int


def report_traffic(session: Session, flood: Flood) -> None:
    """Write the traffic of every link to a CSV file, and show the busiest ones in the report."""
    round = session.run_state.round
    links = []
    for sender, receiver in np.argwhere(flood.sent.T).tolist():
        links.append(LinkTraffic(sender, receiver, size_bytes=int(flood.sent[receiver, sender])))
    rows = [(link.sender, link.receiver, link.size_bytes) for link in links]
    session.journal.table(LINKS, csv_lines([("sender", "receiver", "bytes"), *rows]))
    if links and session.federation.experiment.tracking.report:
        table = _tabulate_busiest_links(links, steps=round + 1)
        session.journal.exhibit({"round": round, "by": "run", **table.to_json()})


def warn_near_limit(session: Session, method: Spsa, state: Tensors) -> None:
    """Log a note if the final weights may have wrapped around."""
    # All peers that have received every message have the same weights, so the first stands for them.
    first_peer = np.flatnonzero(mark_required_receivers(session.federation))[:1]
    (model,) = session.peer_storage.to_rows(state["model"], torch.from_numpy(first_peer)).collect()
    weights = model[session.federation.method.layout.parameters]
    warning = method.describe_near_limit(weights, Grid(float(state["unit"])))
    if warning:
        session.journal.event("note", session.run_state.round, reason=Topic.METHOD.warning(warning))


def _tabulate_busiest_links(links: list[LinkTraffic], steps: int) -> Table:
    busiest = sorted(links, key=lambda link: -link.size_bytes)[:SHOWN_LINKS]
    mean_bytes = sum(link.size_bytes for link in links) / len(links) / steps
    rows = []
    for link in busiest:
        rows.append((link.sender, link.receiver, human_bytes(link.size_bytes), f"{link.size_bytes / steps:.1f}"))
    return Table(
        "links",
        "Traffic per link",
        ("sender", "receiver", "in all", "bytes per step"),
        tuple(rows),
        caption=f"The {len(busiest)} busiest of {len(links)} directed links; {LINKS} has all. A link carries "
        f"{mean_bytes:.1f} bytes per step on average, with fedgen's headers, requests and signatures, but without "
        "those of TCP and IP.",
        section=SECTION,
    )
