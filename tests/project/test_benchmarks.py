"""The benchmarks still run: each in its tiny preset, as a user would start it."""

import os
from pathlib import Path

import forked
import pytest
from paths import ROOT


@pytest.mark.ci
@pytest.mark.parametrize(
    ("benchmark", "rows"),
    [
        pytest.param("engines", ("fedgen, stacked", "fedgen, sequential", "fedgen, vmap"), marks=pytest.mark.release),
        pytest.param("byzantine_round", ("plain loop", "fedgen, `auto`"), marks=pytest.mark.release),
        pytest.param("own_algorithm", ("FedProto", "FedGen"), marks=pytest.mark.release),
        pytest.param(
            "pretrained", ("SmolLM2, LoRA", "SmolLM2, SPSA"), marks=[pytest.mark.release, pytest.mark.needs("hub")]
        ),
        pytest.param("own_task", ("U-Net", "GRU"), marks=pytest.mark.release),
        pytest.param("whole_runs", ("`readme` |", "`gossip_recipe` |"), marks=pytest.mark.release),
        pytest.param("fixed_costs", ("their import, ms |", "`own_model`, ms |"), marks=pytest.mark.release),
        pytest.param(
            "loading", ("plain loop, persistent workers", "fedgen, `compute_loss`"), marks=pytest.mark.release
        ),
        pytest.param("loop", ("MLP 784-128-10", "LeNet-5"), marks=pytest.mark.release),
        pytest.param(
            "scale",
            (
                "command to first round",
                "1,000 clients |",
                "500 clients a round |",
                "100 peers |",
                "fedgen compare, 20 runs |",
                "2,000 rows |",
                "SPSA, 10 clients | 20 |",
            ),
            marks=pytest.mark.release,
        ),
        pytest.param(
            "participants", ("seconds of a round", "bytes over those", "0 million"), marks=pytest.mark.release
        ),
        pytest.param("efficiency", ("6 | FedBuff", "one-byte SPSA"), marks=pytest.mark.release),
        pytest.param("lazy_images", ("peak memory, GB", "200 |"), marks=pytest.mark.release),
        pytest.param("judging", ("CPU seconds", "custom encoder |"), marks=pytest.mark.release),
        pytest.param("learned_weights", ("the server alone on its samples |", "defaults |"), marks=pytest.mark.release),
        pytest.param("auto_rule", ("digits | unequal sites", "difference |"), marks=pytest.mark.release),
        pytest.param(
            "backdoors", ("`neuron_backdoor` |", "transformer |", "in the worst seed"), marks=pytest.mark.release
        ),
        ("workers", ("one core, s | two cores, s", "MLP |")),
        pytest.param("rules", ("krum | 20 | 2", "optimal ALIE | 20", "1 iteration"), marks=pytest.mark.release),
        pytest.param("gpu", ("speed / plain loop", "gossip |"), marks=pytest.mark.release),
        ("privacy", ("3 | 100,000", "1.8282 in")),
        pytest.param("private", ("epsilon | fedgen", "2 |", "8 |"), marks=pytest.mark.release),
        pytest.param(
            "survival", ("star | 2 |", "star | 4 | 4", "star, Ray", "virtual time, serial"), marks=pytest.mark.release
        ),
        pytest.param(
            "gossip",
            (
                "ring",
                "ring of 32",
                "exact diffusion, one step, QSGD",
                "steady push",
                "CS+",
                "trimmed mean, auto",
                "delta_sum, corrected",
                "momentum 0.9",
                "plain",
                "federation",
            ),
            marks=pytest.mark.release,
        ),
        pytest.param(
            "fedsyn",
            ("fedsyn in gossip", "Gaussian baseline", "NNM, geometric median"),
            marks=pytest.mark.release,
        ),
        pytest.param(
            "spsa",
            ("numba, 8", "int8", "audit every 8", "16, ring", "shifts, default", "median |", "tiny |"),
            marks=[pytest.mark.release, pytest.mark.needs("hub")],
        ),
    ],
)
def test_tiny_preset_prints_its_table(benchmark: str, rows: tuple[str, ...]) -> None:
    prints(benchmark, rows)


@pytest.mark.release
def test_tiny_preset_of_cifar_prints_its_tables() -> None:
    prints(
        "cifar",
        (
            "variance correction",
            "FedAvg, half Gaussian baseline",
            "FedSyn, exact, two classes each |",
            "CNN | ResNet-8",
            "statistics | AUC",
            "FedProx",
        ),
    )


@pytest.mark.release
def test_tiny_preset_of_the_defences_on_cifar_prints_its_tables() -> None:
    output = prints("robust_cifar", ("Flag, weighted", "MLP 512"))
    assert "\ndrift " in output  # a stress test prints a plain table


@pytest.mark.release
def test_tiny_preset_of_ordinary_tables_prints_its_table() -> None:
    prints("tables_beside", ("study | none | fedgen, 5", "people | 1.0 | fedgen, 100"))


@pytest.mark.release
@pytest.mark.needs("hub")
def test_tiny_preset_of_language_models_prints_its_tables() -> None:
    pytest.importorskip("peft", reason="make test TIER=ci runs this test")
    prints(
        "language",
        (
            "peak memory, GB",
            "before training",
            "weighted Flag with `worker_momentum`",
            "FedAvg",
            "one-byte SPSA",
            "adapters with `freeze_a`",
            "SPSA, 750",
            "fedgen, peft object",
            "weighted Flag",
            "Ray with two workers",
            "causal model",
            "epsilon 8",
        ),
    )


@pytest.mark.release
@pytest.mark.needs(data=["adult/adult.csv.gz"])
def test_tiny_preset_of_adult_prints_its_table(data_dir: Path) -> None:
    prints("tables", ("education | none", "dirichlet | 3.0 | each"))


@pytest.mark.release
@pytest.mark.needs("cluster")
def test_traffic_is_measured() -> None:
    if os.geteuid() != 0:
        pytest.skip("network namespaces need root")
    prints("traffic", ("mean |",))


@pytest.mark.release
def test_the_coordinator_is_measured_and_projected() -> None:
    prints("traffic.control", ("mean | 2 |", "ResNet-18 | 16"))


def prints(benchmark: str, rows: tuple[str, ...]) -> str:
    done = forked.module(f"benchmarks.{benchmark}", ["--tiny"], ROOT)
    assert done.returncode == 0, done.stderr
    for row in rows:
        assert f"| {row}" in done.stdout
    return done.stdout
