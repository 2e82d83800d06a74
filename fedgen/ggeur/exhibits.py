"""The report items of GGEUR, which compare the clients' samples before and after augmentation.

The shape of a class is its covariance. `fedgen.geometry.augmentation_effects` computes the numbers that are shown.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import isfinite

import torch
from torch import Tensor

from fedgen.basics.amounts import format_count, human_bytes, human_count
from fedgen.contracts import ReportContext
from fedgen.exhibits import Curve, Curves, Heatmap, Points, ReportItem, Table, Text
from fedgen.geometry.augmentation_effects import COMPARED_CLASSES, AugmentationEffects

SECTION = "Generated samples"
MAX_REPORTED_CLIENTS = 100
MAX_REPORTED_BYTES = 1 << 28
"""The report generates the samples of the first clients, until one of these limits is reached."""

MAX_TABLE_CLASSES = 20
MAX_NAMED_CLIENTS = 20
PLOT_COLOURS = 10


@dataclass(frozen=True)
class UploadSummary:
    """What the report says about the setup exchange.

    Attributes:
        clients: The number of clients.
        size_bytes: The size of one client's upload.
        dense_bytes: The size that it would have with whole covariances in float64.
        left_out: The clients whose statistics are not in the pool.
        privacy: The (epsilon, delta) of the pool, if it has noise.
        has_repeatable_noise: Whether that noise comes from the seed, and so protects nothing.
    """

    clients: int
    size_bytes: int
    dense_bytes: int
    left_out: Sequence[int]
    privacy: tuple[float, float] | None
    has_repeatable_noise: bool = False


def build_report_items(
    changes: AugmentationEffects, uploads: UploadSummary, context: ReportContext
) -> list[ReportItem]:
    """Return the items of the report's section on generated samples, in their order."""
    return [
        Text("augmentation-words", "Generated samples", _summarise(changes, uploads, context), section=SECTION),
        _plot_counts(changes, context),
        _plot_distances(changes),
        *_plot_shapes(changes, context),
        *([_plot_samples(changes, context)] if context.shows_real_data else []),
        _tabulate_clients(changes, context),
    ]


def _plot_counts(changes: AugmentationEffects, context: ReportContext) -> Heatmap:
    counts_before, counts_after = changes.counts
    return Heatmap(
        "augmentation",
        "Samples of every class at every client, before and after",
        {"before": counts_before.mT.double().numpy(), "after": counts_after.mT.double().numpy()},
        x_label="client",
        y_label="class",
        row_names=context.dataset.classes,
        unit="samples",
        section=SECTION,
    )


def _plot_distances(changes: AugmentationEffects) -> Curves:
    clients = torch.arange(changes.counts.shape[1]).double().numpy()
    curves = []
    for name, (before, after) in {"labels": changes.label_distance, "embeddings": changes.embedding_distance}.items():
        curves.append(Curve(name, clients, before.numpy(), dotted=True))
        curves.append(Curve(name, clients, after.numpy()))
    return Curves(
        "augmentation-distance",
        "Distance of the clients from the pooled data (dotted: before)",
        tuple(curves),
        x_label="client",
        y_label="distance from everybody's",
        steps=True,
        section=SECTION,
    )


def _plot_shapes(changes: AugmentationEffects, context: ReportContext) -> list[ReportItem]:
    """Plot the similarity of the covariances, if two clients or domains have enough samples of one class."""
    if not isfinite(changes.same):
        return []

    # The matrix compares domains if the data set has any, and otherwise clients.
    domain_names = context.dataset.domains[: len(changes.similarity)]
    if domain_names:
        title = "Similarity of the class covariances in two domains"
        sentence = "Shapes of one class in different domains"
        axis_label = ""
    else:
        title = "Similarity of the class covariances at two clients"
        sentence = "Shapes of one class at different clients"
        axis_label = "client"

    sentence += f" agree by {changes.same:.2f} on average"
    if changes.counts.shape[2] > COMPARED_CLASSES:
        title += ", for evenly spaced classes"
    if isfinite(changes.different):
        sentence += f", those of different classes by {changes.different:.2f}"

    heatmap = Heatmap(
        "augmentation-shapes",
        title,
        {"": changes.similarity.numpy()},
        x_label=axis_label,
        y_label=axis_label,
        row_names=domain_names,
        column_names=domain_names,
        most=1.0,
        written=True,
        section=SECTION,
    )
    return [heatmap, Text("augmentation-shapes-words", "Shapes", f"{sentence} (1: equal axes).", section=SECTION)]


def _plot_samples(changes: AugmentationEffects, context: ReportContext) -> Points:
    class_names = context.dataset.classes
    title = "Real and generated samples of the first clients, coloured by class"
    if len(class_names) > PLOT_COLOURS:
        title += " (ten colours in turn)"
    masks = {"real": ~changes.generated, "generated": changes.generated}
    return Points(
        "augmentation-samples",
        title,
        {panel: changes.points[mask].numpy() for panel, mask in masks.items()},
        {panel: changes.labels[mask].numpy() for panel, mask in masks.items()},
        names=class_names,
        groups="class",
        x_label="first axis",
        y_label="second axis",
        section=SECTION,
    )


def _tabulate_clients(changes: AugmentationEffects, context: ReportContext) -> Table:
    """Tabulate the sample counts before and after, per class if there are few."""
    counts_before, counts_after = changes.counts
    clients, classes = counts_before.shape
    shown_labels = range(classes if classes <= MAX_TABLE_CLASSES else 0)
    rows = []
    for client in range(clients):
        cells = [str(client), _format_counts(counts_before[client].sum(), counts_after[client].sum())]
        cells += [_format_counts(counts_before[client, label], counts_after[client, label]) for label in shown_labels]
        for distances in (changes.label_distance, changes.embedding_distance):
            before, after = distances[:, client].tolist()
            cells.append(f"{before:.2f} → {after:.2f}")
        rows.append(tuple(cells))
    class_names = [context.dataset.classes[label] for label in shown_labels]
    member = context.members.removesuffix("s")
    return Table(
        "augmentation-table",
        f"Samples and distances, {member} by {member}",
        ("client", "all", *class_names, "label distance", "embedding distance"),
        tuple(rows),
        folded=True,
        section=SECTION,
    )


def _format_counts(before: Tensor, after: Tensor) -> str:
    return f"{int(before):,} → {int(after):,}"


def _summarise(changes: AugmentationEffects, uploads: UploadSummary, context: ReportContext) -> str:
    """Describe in sentences what was sent and generated, and how near it brought the clients to the pooled data."""
    samples_before, samples_after = changes.counts.sum((1, 2)).tolist()
    reported_clients = changes.counts.shape[1]
    growth = f"{human_count(samples_before)} samples became {human_count(samples_after)}."
    if reported_clients < uploads.clients:
        growth = f"Of the first {reported_clients} of {human_count(uploads.clients)} clients, {growth}"
    sentences = [growth, _describe_upload(uploads, context), _describe_distances(changes)]
    if samples_before == samples_after:
        sentences.append(
            "Nothing was generated: no class reached minimum_count at any client, or target asks for no more than is "
            "there."
        )
    if uploads.privacy is not None:
        epsilon, delta = uploads.privacy
        guarantee = f"The pooled statistics are ({epsilon:g}, {delta:g})-differentially private for every sample"
        if uploads.has_repeatable_noise:
            guarantee += (
                ' in simulation only: with privacy.noise = "repeatable" anyone who knows the seed can remove the noise'
            )
        sentences.append(f"{guarantee}.")
    if uploads.left_out:
        client_count = format_count(len(uploads.left_out), "client")
        client_numbers = ", ".join(map(str, uploads.left_out[:MAX_NAMED_CLIENTS]))
        sentences.append(f"The statistics of {client_count} were left out of the pool: {client_numbers}.")
    return " ".join(sentences)


def _describe_upload(uploads: UploadSummary, context: ReportContext) -> str:
    size = human_bytes(uploads.size_bytes)
    if context.members == "clients":
        upload = f"Every client sent {size} of statistics once"
    else:
        upload = f"The statistics of every peer, {size}, were passed on from neighbour to neighbour until all had them"
    compression = uploads.dense_bytes / max(uploads.size_bytes, 1)
    return f"{upload}, {compression:.3g} times less than counts, means and whole covariances in float64."


def _describe_distances(changes: AugmentationEffects) -> str:
    labels_before, labels_after = changes.label_distance.mean(1).tolist()
    embeddings_before, embeddings_after = changes.embedding_distance.mean(1).tolist()
    return (
        "On average, the total variation distance between a client's class shares and the overall ones went from "
        f"{labels_before:.2f} to {labels_after:.2f}. The distance of its mean embedding from the overall mean went "
        f"from {embeddings_before:.2f} to {embeddings_after:.2f} standard deviations."
    )
