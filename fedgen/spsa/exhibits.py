"""The report items of SPSA: its traffic compared with other methods, and the results of audits."""

from collections.abc import Iterator
from math import ceil, prod

import numpy as np
from torch import Tensor

from fedgen.basics.amounts import format_count, human_bytes, human_count
from fedgen.exhibits import ReportItem, Table
from fedgen.parameters import Layout
from fedgen.spsa.audits import Trust
from fedgen.spsa.default_rate import MeasuredRate
from fedgen.spsa.replica import GROWTH_INTERVAL
from fedgen.spsa.update_log import HASH_BYTES, LogFormat
from fedgen.spsa.weight_grid import Grid

SECTION = "One-byte SPSA"
HEADER_BYTES = 40
PACKET_PAYLOAD_BYTES = 1460
"""The IPv4 and TCP header bytes and the maximum payload of a packet. Each gets an empty acknowledgement."""

MAX_STEP_ROWS = 8

LORA_RANK = 4
"""The LoRA rank of the federated averaging baseline."""


def count_network_bytes(payload: int) -> int:
    """Return the network bytes of a message, with headers and acknowledgements."""
    return payload + 2 * HEADER_BYTES * ceil(payload / PACKET_PAYLOAD_BYTES)


def tabulate_traffic(
    log_format: LogFormat, layout: Layout, steps: int, last_record: bytes, shared_directions: bool, setup_bytes: int
) -> Table:
    """Tabulate a client's traffic against that of other methods.

    With shared directions, it gets only the aggregate. It sends and receives `setup_bytes` before the first step.
    """
    # The payloads of a step. Only some steps come with a hash, so the hashes are counted apart.
    sent_bytes = log_format.count_payload_bytes(1)
    received_bytes = len(last_record) - len(log_format.decode(last_record).digest)
    hash_bytes = HASH_BYTES * (steps // log_format.hash_every) if log_format.hash_every else 0
    step_bytes = count_network_bytes(sent_bytes) + count_network_bytes(received_bytes)

    # Other methods send and receive the same payload, with 4 bytes per float32 value.
    model_bytes = 4 * layout.size
    adapter_bytes = sum(4 * _count_adapter_values(*layout.shapes[name]) for name in layout.weights)
    payloads_of_other_methods = {
        "FeedSign, one step": 1,
        "FedKSeed, one round": 18_000,  # with 4,096 seeds, as published
        f"federated averaging of LoRA adapters of rank {LORA_RANK}, one round": adapter_bytes,
        "federated averaging, one round": model_bytes,
        "DiLoCo, one exchange every 500 local steps": model_bytes,
    }

    # Each row has a name, the payloads sent and received, and the network bytes of both directions.
    exchanges = [
        ("this run, one step", sent_bytes, received_bytes, step_bytes),
        (
            f"this run, {format_count(steps, 'step')}",
            steps * sent_bytes + setup_bytes,
            steps * received_bytes + hash_bytes + setup_bytes,
            steps * step_bytes + hash_bytes + 2 * count_network_bytes(setup_bytes),
        ),
        *(
            (name, payload, payload, 2 * count_network_bytes(payload))
            for name, payload in payloads_of_other_methods.items()
        ),
    ]

    if shared_directions:
        applied_numbers = "their aggregate"
        client = "a client"
    else:
        applied_numbers = "all received derivatives"
        client = f"one of {log_format.clients} clients"
    return Table(
        "traffic",
        "Bytes that a client sends and receives",
        ("exchange", "sent", "received", "both with headers", "equivalent SPSA steps"),
        tuple(
            (name, human_bytes(up), human_bytes(down), human_bytes(carried), human_count(carried / step_bytes))
            for name, up, down, carried in exchanges
        ),
        caption="In a step every client estimates the derivative of its loss along a random direction and sends it as "
        f"one number; every client then applies {applied_numbers}. "
        f"For {client} that takes part in every step: {sent_bytes} sent and "
        f"{received_bytes} received are payload, as everywhere in this report. A real network adds headers and "
        f"acknowledgements, {2 * HEADER_BYTES} bytes for each packet. Other methods are counted for the same trained "
        "parameters.",
        section=SECTION,
    )


def tabulate_rate(rate: MeasuredRate | None) -> Iterator[ReportItem]:
    """Yield a table of the learning rate, if it follows from a measurement."""
    if rate is None or not rate.radius:
        return
    yield Table(
        "rate",
        "Measured learning rate",
        ("initial loss", "radius", "largest learning rate", "largest step"),
        (tuple(f"{value:g}" for value in (rate.loss, rate.radius, rate.lr, rate.max_step)),),
        caption="The radius is the size of a random perturbation that raises the loss by half. The rate is lowered "
        "whenever recent steps would move a weight by more than the largest step.",
        section=SECTION,
    )


def tabulate_last_step(log_format: LogFormat, last_record: bytes, shared_directions: bool = False) -> Table:
    """Explain directions and directional derivatives with the numbers of the last step."""
    received = log_format.decode(last_record).received
    words_by_sign = {1: ("rises", "against it"), -1: ("falls", "along it"), 0: ("stays", "none")}

    # With shared directions the record has one aggregate per direction. Otherwise it has each client's numbers, of
    # which the table shows the first.
    if shared_directions:
        row_kind = "direction"
        heads = ("direction", "aggregate sent", "loss along the direction", "step of all clients")
        names = np.arange(log_format.samples)
        numbers = received.numbers.reshape(-1)
    else:
        row_kind = "client"
        heads = ("client", "number sent", "its loss along the direction", "step of all clients")
        names = received.clients
        numbers = received.numbers[:, 0]

    return Table(
        "step",
        "Directional derivatives of the last step",
        heads,
        tuple(
            (int(name), round(float(number), 6), *words_by_sign[int(np.sign(number))])
            for name, number in zip(names[:MAX_STEP_ROWS], numbers, strict=False)
        ),
        caption="A direction is a random perturbation of all trained weights. Every client can generate it from the "
        f"step and {row_kind} numbers, so it is never sent. The directional derivative is estimated by a central "
        "finite difference of the client's loss along it.",
        section=SECTION,
    )


def _count_adapter_values(rows: int, *columns: int) -> int:
    """Count the values of a weight's adapter, or of the weight itself if that is smaller."""
    return min(LORA_RANK * (rows + prod(columns)), rows * prod(columns))


def tabulate_weights_at_limit(weights: Tensor, grid: Grid) -> Iterator[ReportItem]:
    """Yield a table if weights have reached the limit of the grid."""
    at_limit = int((weights.abs() >= grid.limit).sum())
    if grid.unit and at_limit:
        yield Table(
            "limit",
            "Weights at the limit of the grid",
            ("limit", "weights there", "share"),
            ((grid.limit, at_limit, f"{at_limit / len(weights):.1%}"),),
            caption=f"No weight grows beyond the limit. It doubles every {GROWTH_INTERVAL} steps if weights need it, "
            "but stays with bounded = true, commutative = true or a pool. Weight decay, or a lower learning rate, "
            "keeps weights away from it.",
            section=SECTION,
        )


def tabulate_trust(trust: Trust) -> Iterator[ReportItem]:
    """Yield a table of the clients' agreement if there were audits."""
    if not trust.audits.any():
        return
    client_weights = trust.weigh(np.arange(len(trust.audits)))
    rows = [
        (
            int(client),
            round(float(trust.agreement[client]), 3),
            int(trust.audits[client]),
            "yes" if client_weights[client] else "no",
        )
        for client in np.argsort(trust.agreement, kind="stable")
    ]
    yield Table(
        "trust",
        "Agreement of the clients in audits",
        ("client", "agreement, -1 to 1", "audits", "included"),
        tuple(rows),
        caption="In an audit all clients measure the same directions. A client whose derivatives agree with the "
        "others' much less than usual is excluded.",
        section=SECTION,
        folded=len(rows) > 20,
    )
