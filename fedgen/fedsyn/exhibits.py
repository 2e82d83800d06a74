"""The report items of the methods that train a generator."""

from __future__ import annotations

from collections.abc import Sequence
from math import isfinite

import torch
from torch import Tensor

from fedgen.basics.amounts import human_bytes
from fedgen.basics.verdict import Verdict
from fedgen.contracts import Broadcast, ReportContext
from fedgen.contracts.dataset import Dataset
from fedgen.evaluation.metric_names import baselines_of, in_words
from fedgen.exhibits import Images, ReportItem, Table, Text
from fedgen.generative.gan import is_image, pixels_of, range_of
from fedgen.generative.sampling import Generators, gan_of
from fedgen.judging.faults import CopyCheck, describe_copying
from fedgen.judging.judge import SampleEvaluator
from fedgen.judging.membership import audit_generator
from fedgen.models.model import Model

SECTION = "Generated samples"

PAIRS = 10
"""The number of closest pairs that are shown."""

MOST_CLASSES, MOST_SAMPLES, REAL = 10, 10, 3
"""The size of the image grid: its rows, and the generated and real samples per row."""


def describe_exchange(generators: int, sends: Broadcast, context: ReportContext) -> str:
    down, up = human_bytes(4 * sends.start.shape[-1]), human_bytes(4 * sends.reply_layout.size)
    of = "the generator" if generators == 1 else f"the generators of {generators} {context.members}"
    exchange = (
        f"In a round every client receives {down} and sends {up}"
        if context.members == "clients"
        else f"In a round every peer sends each of its neighbours {up}"
    )
    metrics = (
        "Metrics named TSTR (train on synthetic, test on real) are accuracies on real samples of a classifier, such as "
        "k nearest neighbours (knn), that learned from generated samples alone."
        if len(context.dataset.classes) > 1
        else "Density measures how realistic the samples are, and coverage how much of the real data they cover."
    )
    return f"{exchange}. Samples are those of {of}. They may reveal training data: nothing here bounds that. {metrics}"


def sample_grid(generators: Generators, model: Model, seed: int, dataset: Dataset) -> Images:
    """Draw one row per class, with its first real samples (zeros if there are none) and generated ones."""
    classes = torch.arange(min(len(dataset.classes), MOST_CLASSES))
    columns = min(MOST_SAMPLES, max(2, (1 << 17) // (len(classes) * dataset.x[0].numel())))
    fake = generators.sampler(model).draw_values(classes.repeat_interleave(columns), seed)
    rows = []
    for label, generated in zip(classes.tolist(), fake.unflatten(0, (len(classes), columns)), strict=True):
        real = dataset.x[dataset.y == label][:REAL]
        real = real if dataset.scaling is None else dataset.scaling.restored(real)
        rows.append(torch.cat([real, real.new_zeros(REAL - len(real), *real.shape[1:]), generated]))
    low, high = range_of(gan_of(model).design.form.output, dataset.x, dataset.scaling)
    return Images(
        "generated",
        "Real samples, and generated ones to the right",
        pixels_of(torch.cat(rows), low, high),
        columns=REAL + columns,
        split=REAL,
        series=True,
        caption=f"Rows: {', '.join(dataset.classes[: len(classes)])}. The real samples are training samples, shown "
        "because this is a simulation.",
        section=SECTION,
    )


def class_table(judge: SampleEvaluator, samples: Tensor, labels: Tensor, dataset: Dataset) -> Table:
    """Tabulate the accuracy per class of classifiers trained on the generated samples."""
    accuracies = judge.tstr(samples, labels, dataset.test_x, dataset.test_y, len(dataset.classes)).per_class
    order = torch.stack(list(accuracies.values())).nan_to_num(2).min(0).values.argsort(stable=True).tolist()
    shares = [*zip(*(map(_per_cent, accuracy) for accuracy in accuracies.values()), strict=True)]
    tested = torch.bincount(dataset.test_y, minlength=len(dataset.classes)).tolist()
    drawn = torch.bincount(labels, minlength=len(dataset.classes)).tolist()
    return Table(
        "generated-classes",
        "Accuracy on real test samples, class by class",
        ("class", *map(in_words, accuracies), "generated", "test samples"),
        tuple((dataset.classes[label], *shares[label], drawn[label], tested[label]) for label in order),
        caption="Classifiers are trained on generated samples only; the worst class comes first.",
        section=SECTION,
    )


def baseline_table(classifiers: Sequence[str], context: ReportContext) -> Table:
    """Tabulate the round's TSTR against the Gaussian baseline and the real training samples."""
    columns = [{"the generator": name, **baselines_of(name)} for name in map("tstr_{}_accuracy".format, classifiers)]
    return Table(
        "generated-baselines",
        "Accuracy on real test samples, beside the baselines",
        ("trained on", *map(in_words, classifiers)),
        tuple((row, *(_per_cent(context.metrics.get(each[row])) for each in columns)) for row in columns[0]),
        caption="The baseline fits one Gaussian per class to the pooled training data, and needs no training. Its "
        "classes share the covariance beyond their first principal axes.",
        section=SECTION,
    )


def copying_items(samples: Tensor, dataset: Dataset) -> list[ReportItem]:
    """Compare generated and held-out samples by their nearest training samples, and show the closest pairs."""
    check = CopyCheck.of(samples, dataset.x[:], dataset.test_x)
    clause = describe_copying(check if isinstance(check, Verdict) else check.verdict)
    words = Text("generated-copying", "Copies of training samples", f"{clause.capitalize()}.", section=SECTION)
    if isinstance(check, Verdict):
        return [words]
    generated = check.generated
    levels = torch.tensor([0.0, 0.05, 0.5])
    table = Table(
        "generated-copies",
        "Distance to the nearest training sample",
        ("samples", "smallest", "5th percentile", "median", "near copies"),
        tuple(
            (name, *map("{:.3g}".format, each.distances[:, 0].quantile(levels)), _per_cent(each.copies(check.close)))
            for name, each in (("generated", generated), ("held out", check.held_out))
        ),
        caption="Root mean square difference. A near copy is at most half as far from its nearest training sample as "
        f"from the second nearest distinct one, or within {check.close:.3g} of it. A generator that copies has smaller "
        "distances and more near copies than held-out data; blur lowers only the distances. Their absence is no "
        "privacy guarantee.",
        section=SECTION,
    )
    if not is_image(dataset.input_shape):
        return [words, table]
    nearest, second = generated.distances.unbind(1)
    closest = (nearest / second.clamp_min(2 * check.close)).nan_to_num(0).argsort(stable=True)[:PAIRS]
    pairs = torch.cat([check.samples[closest], check.training[generated.index[closest]]])
    pairs = pairs if dataset.scaling is None else dataset.scaling.restored(pairs)
    pixels = pixels_of(pairs, float(pairs.min()), float(pairs.max()))
    title = "The generated samples that are most like copies, above their nearest training samples"
    return [words, table, Images("generated-nearest", title, pixels, columns=len(closest), section=SECTION)]


def membership_items(generators: Generators, context: ReportContext) -> list[ReportItem]:
    """State whether the generator's class statistics identify training samples; nothing if it holds none."""
    audit = audit_generator(generators.constants, context.dataset, context.training)
    if audit is None:
        return []
    return [Text("generated-membership", "Membership audit", audit.summary, section=SECTION)]


def _per_cent(value: Tensor | float | None) -> str:
    return f"{100 * float(value):.1f} %" if value is not None and isfinite(value) else "–"
