"""Whole runs with a user's own objects and default settings, beside plain PyTorch that does the same work.

FEDGEN_DATA_DIR=... python -m benchmarks.whole_runs [--tiny] [--repeats N] [--baseline CHECKOUT] [WORKLOAD ...]

Both sides have the same data, initial weights, graph and schedule. Each repeat has another seed for the batches.
A measurement is a new fork with one thread on one core, in which torch, fedgen and the data are loaded before the clock
starts. fedgen's fixed costs are its time before the first round and after the last, until it has returned the model.
They include FedSyn's feature network, which the first evaluation trains for all.
"""

import argparse
import gc
import json
import multiprocessing
import os
import re
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import chdir
from dataclasses import dataclass, field, replace
from functools import partial
from io import StringIO
from pathlib import Path
from statistics import mean, median
from typing import Any
from unittest.mock import patch

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1")  # before torch is imported

import torch

from benchmarks.helpers import plain_runs as plain
from benchmarks.helpers import user_objects as user
from benchmarks.helpers.harness import ROOT, header, spread, table
from benchmarks.helpers.plain_runs import Setup

Tables = Mapping[str, Mapping[str, Any]]


@dataclass(frozen=True)
class Workload:
    """A setup, its plain loop, and fedgen's further settings. With `seeds`, it is a sweep.

    Unless it `learns`, it is too short to get far beyond chance, and its accuracy is not shown.
    """

    setup: Setup
    plain_loop: Callable[[Setup, user.Data], float] = plain.fedavg
    settings: Tables = field(default_factory=dict)
    seeds: int = 0
    learns: bool = True

    def adding(self, **settings: Mapping[str, Any]) -> Workload:
        return replace(self, settings=merge(self.settings, settings))

    def changing(self, **setup: Any) -> Workload:
        return replace(self, setup=replace(self.setup, **setup))


def merge(first: Tables, second: Tables) -> Tables:
    return {name: {**first.get(name, {}), **second.get(name, {})} for name in {**first, **second}}


SGD = {"name": torch.optim.SGD, "lr": 0.05, "momentum": 0.9}
ADAM = {"name": torch.optim.Adam, "lr": 0.03}
SMOOTHED = torch.nn.CrossEntropyLoss(label_smoothing=0.1)
QSGD = {"name": "qsgd", "levels": plain.QSGD_LEVELS, "bucket": plain.QSGD_BUCKET}
AUTO = {"rule": "auto"}

README = Workload(Setup(user.digits, user.digits_mlp, ADAM, 10, loss=SMOOTHED), settings={"model": {"loss": SMOOTHED}})
CNN = Workload(Setup(partial(user.mnist_on_demand, 10, 142, 500), user.Cnn, SGD | {"lr": 0.2}, 5))
GOSSIP = Workload(
    Setup(partial(user.mnist_in_memory, 32, 106, 500), user.Mlp, {"name": torch.optim.SGD, "lr": 0.1}, 6),
    plain.gossip,
    {
        "training": {"optimizer": {"lr": 0.1}},
        "federation": {"mode": "gossip"},
        "gossip": {"topology": plain.mixing_matrix(32), "seed_agreement": True},
    },
)
RESNET = Setup(partial(user.mnist_in_memory, 9, 10, 10, (3, 8, 8)), user.ResNet18, SGD, 2, batch_size=3, steps=1)
SPSA = Setup(partial(user.mnist_in_memory, 4, 160, 200, (1, 14, 14)), user.Transformer, {"lr": 3e-4}, 40, batch_size=16)
GAN = Setup(partial(user.mnist_in_memory, 5, 400, 500), user.gan, ADAM | {"lr": 0.002, "betas": (0.5, 0.999)}, 4)
GAN_MODEL = {"name": "gan", "generator": user.Generator(), "discriminator": user.Discriminator(), "latent": user.LATENT}

WORKLOADS = {
    "readme": README,
    "readme_sweep": replace(README.changing(attackers=2, f=2).adding(aggregation=AUTO), seeds=6),
    "cnn": CNN,
    "cnn_augmented": CNN.changing(data=partial(user.mnist_on_demand, 10, 142, 500, shift=True)),
    "fit": CNN.adding(training={"fit": user.fit}),
    "compute_loss": CNN.changing(evaluation_batch_size=32).adding(
        training={"compute_loss": user.compute_loss}, model={"metrics": ["accuracy"]}
    ),
    "evaluate": CNN.changing(evaluation_batch_size=32).adding(training={"evaluate": user.evaluate}),
    "gossip": GOSSIP,
    "gossip_auto": GOSSIP.changing(f=1).adding(aggregation=AUTO),
    "gossip_flag": GOSSIP.changing(f=1).adding(aggregation={"rule": {"name": "flag", "form": "weighted"}}),
    "gossip_recipe": replace(GOSSIP, plain_loop=plain.exact_diffusion)
    .changing(rounds=30, steps=1, evaluate_every=30)
    .adding(training={"method": "exact_diffusion", "schedule": "cosine", "compression": QSGD}),
    "robust_11m": Workload(RESNET, learns=False).changing(attackers=2, f=2).adding(aggregation=AUTO),
    "spsa": Workload(replace(SPSA, evaluate_every=20), plain.mezo, {"training": {"method": "spsa"}}, learns=False),
    "fedsyn": Workload(
        replace(GAN, steps=20),
        plain.federated_gan,
        {"model": GAN_MODEL, "training": {"method": "fedsyn"}},
        learns=False,
    ),
    "sweep_10": Workload(Setup(user.digits, user.digits_mlp, SGD, 2), seeds=10, learns=False),
    "rounds_300": Workload(Setup(user.digits, user.digits_mlp, SGD, 300, steps=1, cohort=0.2)),
}
TINY = {
    name: WORKLOADS[name].changing(data=user.digits, network=user.digits_mlp, rounds=2).adding(**settings)
    for name, settings in (("readme", {}), ("gossip_recipe", {"gossip": {"topology": plain.mixing_matrix(10)}}))
}


def settings_of(workload: Workload, data: user.Data) -> Tables:
    setup = workload.setup
    steps = {"steps": setup.steps} if setup.steps else {}
    shared: dict[str, Mapping[str, Any]] = {
        "data": {"dataset": {"train": data.clients, "validation": data.validation, "test": data.test}},
        "model": {"name": setup.network},
        "training": {"optimizer": setup.optimizer, "batch_size": setup.batch_size, **steps},
        "federation": {"rounds": setup.rounds, "evaluate_every": setup.evaluate_every},
    }
    if "gossip" not in workload.settings:
        shared["federation"] = {**shared["federation"], "cohort": setup.cohort}
    if setup.f:
        shared["aggregation"] = {"f": setup.f}
    if setup.attackers:
        attack = {"name": "sign_flip", "scale": plain.SIGN_FLIP_SCALE}
        shared["byzantine"] = {"clients": setup.attackers, "attack": attack}
    return merge(shared, workload.settings)


@dataclass(frozen=True)
class Measurement:
    """CPU seconds, the growth of the peak memory, and the test accuracy. The runs of a sweep are in another process."""

    seconds: float
    added_mb: float
    accuracy: float
    fixed_seconds: float | None = None
    sha256: str = ""


def cpu_seconds() -> float:
    """The CPU time of this process, and of its children that have ended."""
    return sum(os.times()[:4])


def memory_mb(key: str) -> float:
    (kilobytes,) = re.findall(rf"{key}:\s*(\d+)", Path("/proc/self/status").read_text())
    return int(kilobytes) / 1024


def measure_plain(workload: Workload, data: user.Data, seed: int) -> Measurement:
    torch.manual_seed(seed)
    memory, start = memory_mb("VmRSS"), cpu_seconds()
    accuracy = mean(workload.plain_loop(workload.setup, data) for _ in range(workload.seeds or 1))
    return Measurement(cpu_seconds() - start, memory_mb("VmHWM") - memory, accuracy)


def time_feature_network(clock: Any) -> None:
    """Let the clock time what a GAN's first evaluation does for all: train a network, and embed the real samples."""
    from fedgen.judging.judge import RealReference

    build_reference = RealReference.of

    def build_and_time(*arguments: Any) -> RealReference:
        start = cpu_seconds()
        reference = build_reference(*arguments)
        clock.feature_network_s += cpu_seconds() - start
        return reference

    patch.object(RealReference, "of", build_and_time).start()  # until this fork ends


def measure_fedgen(checkout: Path, workload: Workload, data: user.Data, seed: int) -> Measurement:
    memory = memory_mb("VmRSS")
    sys.path.insert(0, str(checkout))
    from fedgen import Experiment, Observer, run, sweep

    class Clock(Observer):
        feature_network_s = 0.0

        def start(self, plan: object) -> None:
            self.first = cpu_seconds()

        def round(self, record: object) -> None:
            self.last = cpu_seconds()

    clock = Clock()
    if "generator" in workload.settings.get("model", {}):
        time_feature_network(clock)
    start = cpu_seconds()
    experiment = Experiment(experiment={"seed": seed}, **settings_of(workload, data))
    if workload.seeds:
        print(sweep(experiment, out="sweep", seeds=[seed * workload.seeds + each for each in range(workload.seeds)]))
    else:
        run(experiment, observers=[clock]).model()
    seconds, added_mb = cpu_seconds() - start, memory_mb("VmHWM") - memory
    results = [json.loads(file.read_text()) for file in sorted(Path().rglob("result.json"))]
    accuracy = mean(each["metrics"].get("accuracy", each["metrics"].get("tstr_knn_accuracy")) for each in results)
    fixed_seconds = None
    if not workload.seeds:
        in_rounds_s = clock.last - clock.first - clock.feature_network_s
        fixed_seconds = seconds - in_rounds_s
    return Measurement(seconds, added_mb, accuracy, fixed_seconds, results[0]["sha256"])


Side = Callable[[Workload, user.Data, int], Measurement]


def measure(side: Side, name: str, tiny: bool, seed: int) -> Measurement:
    """Measure in this process, on the core that it has now, and in a temporary folder."""
    os.sched_setaffinity(0, {int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[36])})
    workload = (TINY if tiny else WORKLOADS)[name]
    data = workload.setup.data()
    sys.stdout = sys.stderr = StringIO()  # the parent shows any exception
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        return side(workload, data, seed)


def measure_in_fork(side: Side, name: str, tiny: bool, seed: int) -> Measurement:
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        return pool.submit(measure, side, name, tiny, seed).result()


def summarise(name: str, loop: Sequence[Measurement], ours: Sequence[Measurement], learns: bool) -> list[str]:
    """Return a row of the table. Its ratios are those of the medians, and their range is that of the repeats."""
    ratios = [one.seconds / other.seconds for one, other in zip(ours, loop, strict=True)]
    plain_s, fedgen_s = (median(one.seconds for one in side) for side in (loop, ours))
    fixed = of_rounds = memory = "–"
    if ours[0].fixed_seconds is not None:
        fixed_s = median(one.fixed_seconds or 0 for one in ours)
        fixed, of_rounds = f"{fixed_s:.2f}", f"{(fedgen_s - fixed_s) / plain_s:.1f}"
        memory = ", ".join(f"{median(one.added_mb for one in side):,.0f}" for side in (loop, ours))
    return [
        name,
        f"{plain_s:.2f}",
        f"{fedgen_s:.2f}",
        f"{fedgen_s / plain_s:.1f} ({min(ratios):.1f} to {max(ratios):.1f})",
        fixed,
        of_rounds,
        memory,
        *(spread([100 * one.accuracy for one in side], 0) if learns else "–" for side in (loop, ours)),
    ]


COLUMNS = ("workload", "plain, s", "fedgen, s", "ratio", "fixed, s", "ratio without them", "added MB: plain, fedgen")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="WORKLOAD", help=", ".join(WORKLOADS))
    parser.add_argument("--tiny", action="store_true", help=f"two rounds on the digits of: {', '.join(TINY)}")
    parser.add_argument("--repeats", type=int, help="default: 5, or 1 with --tiny")
    parser.add_argument("--baseline", type=Path, help="another checkout of fedgen, to compare times and hashes")
    options = parser.parse_args()
    known = TINY if options.tiny else WORKLOADS
    if unknown := set(options.names) - set(known):
        parser.error(f"unknown workloads: {', '.join(sorted(unknown))}")
    sides: dict[str, Side] = {"plain": measure_plain, "fedgen": partial(measure_fedgen, ROOT)}
    if options.baseline:
        sides["baseline"] = partial(measure_fedgen, options.baseline.resolve())

    torch.optim.SGD(user.digits_mlp().parameters()).zero_grad()  # torch imports its compiler here, for either side
    gc.freeze()  # or the collector of each fork would copy all pages
    print(header(" ".join(["python -m benchmarks.whole_runs", *sys.argv[1:]]), ("torch", "numpy")))
    print(f"\n{table([*COLUMNS, 'plain, %', 'fedgen, %'], [])}", flush=True)
    for name in options.names or known:
        measured: dict[str, list[Measurement]] = {label: [] for label in sides}
        for seed in range(options.repeats or (1 if options.tiny else 5)):
            for label, side in sides.items():
                measured[label].append(measure_in_fork(side, name, options.tiny, seed))
        learns = known[name].learns
        rows = [summarise(f"`{name}`", measured["plain"], measured["fedgen"], learns)]
        if options.baseline:
            ours, theirs = ([one.sha256 for one in measured[label]] for label in ("fedgen", "baseline"))
            hashes = "same" if ours == theirs else "other"
            rows.append(summarise(f"baseline, {hashes} hashes", measured["plain"], measured["baseline"], learns))
        for row in rows:
            print(f"| {' | '.join(row)} |", flush=True)


if __name__ == "__main__":
    main()
