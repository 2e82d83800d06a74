"""The report items of SPSA: its traffic compared with other methods, and the results of audits."""

from __future__ import annotations

from collections.abc import Iterator
from math import prod

import numpy as np
from torch import Tensor

from fedgen.basics.amounts import format_count, human_bytes, human_count
from fedgen.exhibits import ReportItem, Table
from fedgen.parameters import Layout
from fedgen.spsa.log import HASH, LogFormat
from fedgen.spsa.recipe import Grid
from fedgen.spsa.replica import Trust

SECTION = "One-byte SPSA"
HEADERS, PACKET = 40, 1460
"""The IPv4 and TCP header bytes and the maximum payload of a packet. Each gets an empty acknowledgement."""

RANK = 4
"""The LoRA rank of the federated averaging baseline."""


def on_the_wire(payload: int) -> int:
    """Return the network bytes of a message, with headers and acknowledgements."""
    return payload + 2 * HEADERS * -(-payload // PACKET)


def traffic(form: LogFormat, layout: Layout, steps: int, last: bytes, shared: bool = False) -> Table:
    """Tabulate a client's traffic against that of other methods. `last` is the record of the last step."""
    sent = form.payload(1)
    payload_bytes = len(last) - len(form.decode(last).digest)
    hashed = HASH * (steps // form.hash_every) if form.hash_every else 0
    step = on_the_wire(sent) + on_the_wire(payload_bytes)
    model = 4 * layout.size
    adapters = sum(4 * _adapter(*layout.shapes[name]) for name in layout.weights)
    others = {
        "FeedSign, one step": 1,
        "FedKSeed, one round": 18_000,  # with 4,096 seeds, as published
        f"federated averaging of LoRA adapters of rank {RANK}, one round": adapters,
        "federated averaging, one round": model,
        "DiLoCo, one exchange every 500 local steps": model,
    }
    exchanges = [
        ("this run, one step", sent, payload_bytes, step),
        (
            f"this run, {format_count(steps, 'step')}",
            steps * sent,
            steps * payload_bytes + hashed,
            steps * step + hashed,
        ),
        *((name, payload, payload, 2 * on_the_wire(payload)) for name, payload in others.items()),
    ]
    applied = (
        "their aggregate. For a client" if shared else f"all received derivatives. For one of {form.clients} clients"
    )
    return Table(
        "traffic",
        "Bytes that a client sends and receives",
        ("exchange", "sent", "received", "both with headers", "steps for as many"),
        tuple(
            (name, human_bytes(up), human_bytes(down), human_bytes(carried), human_count(carried / step))
            for name, up, down, carried in exchanges
        ),
        caption="In a step every client estimates the derivative of its loss along a random direction and sends it as "
        f"one number; every client then applies {applied} that takes part in every step: {sent} sent and "
        f"{payload_bytes} received are payload, as everywhere in this report. A real network adds headers and "
        f"acknowledgements, {2 * HEADERS} bytes for each packet. Other methods are counted for the same trained "
        "parameters.",
        section=SECTION,
    )


def last_step(form: LogFormat, last: bytes, shared: bool = False) -> Table:
    """Explain directions and directional derivatives with the numbers of the last step, whose record is `last`."""
    received = form.decode(last).received
    words = {1: ("rises", "against it"), -1: ("falls", "along it"), 0: ("stays", "none")}
    heads = ("direction", "aggregate sent", "loss") if shared else ("client", "number sent", "its loss")
    names, numbers = (
        (np.arange(form.samples), received.numbers.reshape(-1))
        if shared
        else (received.clients, received.numbers[:, 0])
    )
    return Table(
        "step",
        "Directional derivatives of the last step",
        (*heads[:2], f"{heads[2]} along the direction", "step of all clients"),
        tuple(
            (int(name), round(float(number), 6), *words[int(np.sign(number))])
            for name, number in zip(names[:8], numbers, strict=False)
        ),
        caption="A direction is a random perturbation of all trained weights. Every client can generate it from the "
        f"step and {heads[0]} numbers, so it is never sent. The directional derivative is estimated by a central "
        "finite difference of the client's loss along it.",
        section=SECTION,
    )


def _adapter(rows: int, *columns: int) -> int:
    """Count the values of a weight's adapter, or of the weight itself if that is smaller."""
    return min(RANK * (rows + prod(columns)), rows * prod(columns))


def limit_table(weights: Tensor, grid: Grid) -> Iterator[ReportItem]:
    at_limit = int((weights.abs() >= grid.limit).sum())
    if grid.unit and at_limit:
        yield Table(
            "limit",
            "Weights at the limit of the grid",
            ("limit", "weights there", "share"),
            ((grid.limit, at_limit, f"{at_limit / len(weights):.1%}"),),
            caption="No weight grows beyond the limit. It doubles every 64 steps if weights need it, but stays with "
            "bounded = true or a pool. Weight decay, or a lower learning rate, keeps weights away from it.",
            section=SECTION,
        )


def trust_table(trust: Trust) -> Iterator[ReportItem]:
    if not trust.audits.any():
        return
    counts = trust.weights(np.arange(len(trust.audits)))
    rows = [
        (
            int(client),
            round(float(trust.agreement[client]), 3),
            int(trust.audits[client]),
            "yes" if counts[client] else "no",
        )
        for client in np.argsort(trust.agreement, kind="stable")
    ]
    yield Table(
        "trust",
        "Agreement of the clients in audits",
        ("client", "agreement, -1 to 1", "audits", "counts"),
        tuple(rows),
        caption="In an audit all clients measure the same directions. A client whose derivatives agree with the "
        "others' much less than usual is excluded.",
        section=SECTION,
        folded=len(rows) > 20,
    )
