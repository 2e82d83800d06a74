"""A CNN on a ring under label skew: methods with equal numbers of gradient steps, and what they send."""

from benchmarks.cifar.setting import subset
from benchmarks.gossip.label_skew import METHODS, RING, SERVER, tuned_runs, with_mean_model
from benchmarks.gossip.setting import Tables
from benchmarks.helpers.harness import table

DIFFUSION = METHODS["exact diffusion"]
EVERY_STEP: Tables = {"training": {"steps": 1}, "federation": {"rounds": 600}}
QUANTISED: Tables = {
    "training": {"compression": {"name": "qsgd", "levels": 63, "bucket": 128}},
    "gossip": {"consensus_step": 1.0},
}
ROWS: dict[str, tuple[list[Tables], dict[str, float]]] = {
    "exact diffusion, one step, QSGD": ([RING, DIFFUSION, EVERY_STEP, QUANTISED], {"cosine": 0.2}),
    "plain gossip, four steps": ([RING], {"constant": 0.05, "cosine": 0.1}),
    "server, one step": ([SERVER, EVERY_STEP], {"cosine": 0.2}),
    "server, four steps": ([SERVER], {"constant": 0.05}),
}
"""The settings of each row, and its schedules with the rates at which their searches start."""


def measure_row(name: str, seeds: list[int], tiny: bool) -> list[str]:
    """Return the name, the accuracy, and the megabytes and messages of a run. A server's downloads count too."""
    task: Tables = {
        "data": {"dataset": subset(tiny, 800, 200), "validation": 0.1, "clients": 4 if tiny else 16},
        "model": {"name": "cnn", "channels": [8, 16], "hidden": 32},
        "federation": {"rounds": 150},
    }
    changes, rates = ROWS[name]
    results = tuned_runs(seeds, tiny, task, *changes, rates=rates)
    records = results[0].records
    if SERVER in changes:
        sent_bytes = sum(record.bytes.up + record.bytes.down for record in records)
        messages = sum(2 * record.clients.admitted for record in records)
    else:
        sent_bytes = sum(record.bytes.up for record in records)
        messages = sum(record.messages or 0 for record in records)
    return [name, with_mean_model(results), f"{sent_bytes / 1e6:.0f}", f"{messages:,}"]


def diffusion_cifar(seeds: list[int], tiny: bool) -> str:
    """A small CNN on 8,000 images of CIFAR-10, on a ring: the peers' mean accuracy in % (that of their mean model)."""
    return table(("method", "accuracy", "MB", "messages"), [measure_row(name, seeds, tiny) for name in ROWS])
