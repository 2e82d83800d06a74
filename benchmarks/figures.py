"""Draws the README's figure of the five methods, and GGEUR's in its guide, from the tables in benchmarks/results.

python -m benchmarks.figures
"""

from typing import NamedTuple

from benchmarks.gossip.curves import save
from benchmarks.helpers.bar_panels import METHOD, Bar, Panel, draw_panels
from benchmarks.helpers.stored_results import Measured, parse_cell, read_result
from fedgen.server.drawing.canvas import WIDTH, Canvas

README_WIDTH = 830
ACCURACY = "test accuracy (%)"


class Figure(NamedTuple):
    name: str
    canvas: Canvas
    description: str


def stored(result: str, row: str, column: str = "accuracy") -> Measured:
    return parse_cell(read_result(result)[row][column])


def fedsyn_panel() -> Panel:
    bars = [
        Bar("FedSyn, fedgen's form", stored("cifar-synthetic", "FedAvg, half synthetic"), METHOD),
        Bar("FedAvg, equal rounds", stored("cifar-synthetic", "FedAvg")),
        Bar("FedAvg, equal CPU time", stored("cifar-equal_time", "FedAvg, equal CPU time")),
    ]
    return Panel("FedSyn", ["CIFAR-10 (JPEG copy),", "two classes per client", ACCURACY], bars)


def ggeur_panel() -> Panel:
    own_form, column = "fedgen's form, minimum_count 8, tuned", "Dirichlet 0.01"
    bars = [
        Bar("GGEUR, fedgen's form", stored("papers-ggeur", own_form, column), METHOD),
        Bar("GGEUR, as in the paper", stored("papers-ggeur", "GGEUR, tuned", column), METHOD),
        Bar("FedAvg", stored("papers-ggeur", "FedAvg, tuned", column)),
    ]
    return Panel("GGEUR", ["CIFAR-100 (JPEG copy),", column, ACCURACY], bars)


def variance_correction_panel() -> Panel:
    result, column = "papers-variance-correction", "50 peers"
    bars = [
        Bar("corrected gossip", stored(result, "published correction", column), METHOD),
        Bar("plain gossip", stored(result, "plain gossip", column)),
        Bar("shared initial weights", stored(result, "shared start", column)),
    ]
    return Panel("Variance correction", ["MNIST, 50 peers", "rounds to 85 % accuracy", "(fewer is better)"], bars, 0)


def flag_panel() -> Panel:
    bars = [
        Bar("Flag, fedgen's form", stored("gossip-rules", "weighted Flag", "ipm"), METHOD),
        Bar("plain mean", stored("gossip-rules", "plain mean", "ipm")),
        Bar("recommended rule, auto", stored("gossip-rules", "`auto`", "ipm")),
    ]
    return Panel("Flag Aggregator", ["digits, 2 of 16 peers", "run the attack IPM", ACCURACY], bars)


def spsa_panel() -> Panel:
    result = "language-prompted"
    bars = [
        Bar("SPSA, 750 bytes", stored(result, "SPSA, 750 rounds"), METHOD),
        Bar("FedAvg, 123 kB", stored(result, "FedAvg, 20 rounds")),
        Bar("before training", stored(result, "before training")),
    ]
    return Panel("One-byte SPSA", ["SST-2, RoBERTa's head", "(with upload per client)", ACCURACY], bars)


def draw_figures() -> list[Figure]:
    methods = [fedsyn_panel(), ggeur_panel(), variance_correction_panel(), flag_panel(), spsa_panel()]
    ggeur = ggeur_panel()._replace(
        title="Test accuracy (%) of a tuned linear head",
        lines=["CIFAR-100 (JPEG copy), Dirichlet 0.01"],
    )
    return [
        Figure("methods", draw_panels(methods, README_WIDTH), "each of the five methods beside its baselines"),
        Figure("papers-ggeur", draw_panels([ggeur], WIDTH), "test accuracy of two forms of GGEUR and of FedAvg"),
    ]


if __name__ == "__main__":
    for figure in draw_figures():
        save(*figure)
