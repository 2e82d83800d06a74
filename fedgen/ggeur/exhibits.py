"""The report items of GGEUR: counts, distances, covariance similarities and samples."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import isfinite

import torch
from torch import Tensor

from fedgen.basics.amounts import format_count, human_bytes, human_count
from fedgen.contracts import ReportContext
from fedgen.exhibits import Curve, Curves, Heatmap, Points, ReportItem, Table, Text
from fedgen.geometry.changes import Changes

SECTION = "Generated samples"
MOST_CLIENTS = 100
"""The maximum number of clients whose samples are generated for the report."""
MOST_TABLE_CLASSES, MOST_COLOURS = 20, 10


@dataclass(frozen=True)
class Uploads:
    """A summary of the setup exchange: bytes per client, the dense float64 size, exclusions, (epsilon, delta)."""

    clients: int
    size_bytes: int
    dense_bytes: int
    left_out: Sequence[int]
    privacy: tuple[float, float] | None
    simulated: bool = False


def exhibits_of(changes: Changes, uploads: Uploads, context: ReportContext) -> list[ReportItem]:
    return [
        Text("augmentation-words", "Generated samples", _sentence(changes, uploads, context), section=SECTION),
        _counts(changes, context),
        _distances(changes),
        *_shapes(changes, context),
        _samples(changes, context),
        _table(changes, context),
    ]


def _counts(changes: Changes, context: ReportContext) -> Heatmap:
    return Heatmap(
        "augmentation",
        "Samples of every class at every client, before and after",
        {name: counts.mT.double().numpy() for name, counts in zip(("before", "after"), changes.counts, strict=True)},
        x_label="client",
        y_label="class",
        row_names=context.dataset.classes,
        unit="samples",
        section=SECTION,
    )


def _distances(changes: Changes) -> Curves:
    pairs = {"labels": changes.label_distance, "embeddings": changes.embedding_distance}
    clients = torch.arange(changes.counts.shape[1]).double().numpy()
    return Curves(
        "augmentation-distance",
        "Distance of the clients from the pooled data (dotted: before)",
        tuple(
            Curve(name, clients, distances.numpy(), dotted)
            for name, pair in pairs.items()
            for distances, dotted in zip(pair, (True, False), strict=True)
        ),
        x_label="client",
        y_label="distance from everybody's",
        steps=True,
        section=SECTION,
    )


def _shapes(changes: Changes, context: ReportContext) -> list[ReportItem]:
    """Plot the similarity of the covariances, if two clients or domains have enough samples of one class."""
    if not isfinite(changes.same):
        return []
    names = context.dataset.domains[: len(changes.similarity)]
    other = f", those of different classes by {changes.different:.2f}" if isfinite(changes.different) else ""
    where = "in different domains" if names else "at different clients"
    plot = Heatmap(
        "augmentation-shapes",
        f"Similarity of the class covariances {'in two domains' if names else 'at two clients'}",
        {"": changes.similarity.numpy()},
        x_label="" if names else "client",
        y_label="" if names else "client",
        row_names=names,
        column_names=names,
        most=1.0,
        written=True,
        section=SECTION,
    )
    words = f"Shapes of one class {where} agree by {changes.same:.2f} on average{other} (1: equal axes)."
    return [plot, Text("augmentation-shapes-words", "Shapes", words, section=SECTION)]


def _samples(changes: Changes, context: ReportContext) -> Points:
    classes = context.dataset.classes
    repeated = " (ten colours in turn)" if len(classes) > MOST_COLOURS else ""
    kinds = {"real": ~changes.generated, "generated": changes.generated}
    return Points(
        "augmentation-samples",
        f"Real and generated samples of the first clients, coloured by class{repeated}",
        {name: changes.points[chosen].numpy() for name, chosen in kinds.items()},
        {name: changes.labels[chosen].numpy() for name, chosen in kinds.items()},
        names=classes,
        groups="class",
        x_label="first axis",
        y_label="second axis",
        section=SECTION,
    )


def _table(changes: Changes, context: ReportContext) -> Table:
    """Tabulate the sample counts before and after, per class if there are few."""
    before, after = changes.counts
    shown = range(before.shape[1]) if before.shape[1] <= MOST_TABLE_CLASSES else range(0)
    names = [context.dataset.classes[label] for label in shown]
    rows = []
    for client in range(len(before)):
        amounts = [_arrow(before[client].sum(), after[client].sum())]
        amounts += [_arrow(before[client, label], after[client, label]) for label in shown]
        pairs = changes.label_distance[:, client].tolist(), changes.embedding_distance[:, client].tolist()
        distances = [f"{earlier:.2f} → {later:.2f}" for earlier, later in pairs]
        rows.append((str(client), *amounts, *distances))
    member = context.members[:-1]
    return Table(
        "augmentation-table",
        f"Samples and distances, {member} by {member}",
        ("client", "all", *names, "label distance", "embedding distance"),
        tuple(rows),
        folded=True,
        section=SECTION,
    )


def _arrow(before: Tensor, after: Tensor) -> str:
    return f"{int(before):,} → {int(after):,}"


def _sentence(changes: Changes, uploads: Uploads, context: ReportContext) -> str:
    before, after = changes.counts.sum((1, 2)).tolist()
    times = uploads.dense_bytes / max(uploads.size_bytes, 1)
    size = human_bytes(uploads.size_bytes)
    shown = changes.counts.shape[1]
    some = f"Of the first {shown} of {human_count(uploads.clients)} clients, " if shown < uploads.clients else ""
    flooded = f"The statistics of every peer, {size}, were passed on from neighbour to neighbour until all had them"
    sent = f"Every client sent {size} of statistics once" if context.members == "clients" else flooded
    labels = changes.label_distance.mean(1).tolist()
    embeddings = changes.embedding_distance.mean(1).tolist()
    sentence = (
        f"{some}{human_count(before)} samples became {human_count(after)}. {sent}, {times:.3g} times less than counts, "
        "means and whole covariances in float64. Half the sum of the differences between the class shares of a client "
        f"and of all went from {labels[0]:.2f} to {labels[1]:.2f} on average, the distance of its mean embedding from "
        f"everybody's from {embeddings[0]:.2f} to {embeddings[1]:.2f} standard deviations."
    )
    if before == after:
        sentence += (
            " Nothing was generated: no class reached minimum_count at any client, or target asks for no more than is "
            "there."
        )
    if uploads.privacy is not None:
        epsilon, delta = uploads.privacy
        private = f" The pooled statistics are ({epsilon:g}, {delta:g})-differentially private for every sample"
        sentence += private + (
            ' in simulation only: with privacy.noise = "repeatable" anyone who knows the seed can remove the noise.'
            if uploads.simulated
            else "."
        )
    if uploads.left_out:
        listed = ", ".join(map(str, uploads.left_out[:20]))
        sentence += (
            f" The statistics of {format_count(len(uploads.left_out), 'client')} were left out of the pool: {listed}."
        )
    return sentence
