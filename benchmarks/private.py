"""Test accuracy of private federated averaging (DP-FedAvg) on MNIST, beside pfl-research at the same noise.

python -m benchmarks.private [--tiny] [--peers FOLDER] [SEED ...]

1,000 clients with 54 samples each train a linear model for 40 rounds, 200 of them in a round on average. Epsilon is
that of every client with all its samples, at delta 1e-5. pfl-research gets the same samples, start, clip and noise
multiplier; its cohorts have a fixed size. --tiny runs few clients of the data set digits, without pfl-research.
"""

import argparse
import tempfile
from pathlib import Path

import torch

from benchmarks.helpers.harness import PEERS, header, measured, python_of_peers, spread, table
from fedgen import Experiment, run
from fedgen.federation import Federation
from fedgen.privacy.noise import PerParticipant

COMMAND = "python -m benchmarks.private"
EPSILONS = (2.0, 4.0, 8.0)


def experiment(epsilon: float, seed: int, tiny: bool) -> Experiment:
    """Clip and learning rate are the best of a few by validation accuracy, at epsilon 2 and 8."""
    return Experiment(
        experiment={"seed": seed},
        data={"dataset": "digits" if tiny else "mnist", "clients": 100 if tiny else 1000, "partition": "iid"},
        model={"name": "logistic"},
        training={"epochs": 1, "batch_size": 10, "optimizer": {"name": "sgd", "lr": 0.3}},
        federation={"rounds": 3 if tiny else 40, "cohort": 20 if tiny else 200, "evaluate_every": 1000},
        privacy={"epsilon": epsilon, "clip": 2.0},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def of_fedgen(chosen: Experiment) -> float:
    with tempfile.TemporaryDirectory() as folder:
        accuracy = run(chosen, Path(folder) / "run").metrics["accuracy"]
    assert accuracy is not None
    return 100 * accuracy


def of_pfl(chosen: Experiment, python: Path) -> float:
    """The same clients, start, clip and noise, in the environment of the other systems."""
    federation = Federation(chosen)
    release = federation.privacy_mechanism
    assert isinstance(release, PerParticipant)
    dataset = federation.dataset
    # pfl-research cuts batches in the order that it is given, and a shard may have one class after another.
    generator = torch.Generator().manual_seed(chosen.experiment.seed)
    shards = [shard[torch.randperm(len(shard), generator=generator)] for shard in federation.shards]
    work = {
        "seed": chosen.experiment.seed,
        "clients": [(dataset.x[shard], dataset.y[shard]) for shard in shards],
        "start": federation.method.initial_state(0)["model"],
        "test_x": dataset.test_x,
        "test_y": dataset.test_y,
        "batch_size": chosen.training.batch_size,
        "lr": federation.learner.trainer.optimizer.lr,
        "rounds": chosen.federation.rounds,
        "cohort": chosen.cohort_size,
        "clip": release.clip,
        "multiplier": release.multiplier,
    }
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "work.pt"
        torch.save(work, path)
        return 100 * float(measured(python, "benchmarks.peers.pfl_private", str(path))["accuracy"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tiny", action="store_true", help="seconds, without pfl-research")
    parser.add_argument("--peers", type=Path, default=PEERS, help="environment of pfl-research")
    parser.add_argument("seeds", type=int, nargs="*", metavar="SEED", help="default: 0 1 2")
    given = parser.parse_args()
    seeds = given.seeds or ([0] if given.tiny else [0, 1, 2])
    python = None if given.tiny else python_of_peers(given.peers)
    print(header(f"{COMMAND} {' '.join(map(str, seeds))}", ("torch", "numpy")), end="\n\n")
    rows = []
    for epsilon in EPSILONS:
        chosen = [experiment(epsilon, seed, given.tiny) for seed in seeds]
        row = [f"{epsilon:g}", spread([of_fedgen(each) for each in chosen])]
        rows.append(row if python is None else [*row, spread([of_pfl(each, python) for each in chosen])])
    columns = ["epsilon", "fedgen, accuracy (%)", "pfl-research, accuracy (%)"]
    print(table(columns[: len(rows[0])], rows), flush=True)


if __name__ == "__main__":
    main()
