"""The report items of the methods that train a generator."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import isfinite

import torch
from torch import Tensor

from fedgen.basics.amounts import human_bytes
from fedgen.basics.scaling import Scaling
from fedgen.basics.verdict import Verdict
from fedgen.contracts import Broadcast, ReportContext
from fedgen.contracts.dataset import Dataset
from fedgen.evaluation.metric_names import baselines_of, in_words
from fedgen.exhibits import Images, ReportItem, Table, Text
from fedgen.generative.gan import is_image, pixels_of, range_of
from fedgen.generative.sampling import Generators, build_gan
from fedgen.judging.copying_and_collapse import CopyCheck, describe_copying
from fedgen.judging.fallback import on_device_or_host
from fedgen.judging.membership import audit_generator
from fedgen.machine.device import HOST
from fedgen.models.model import Model

SECTION = "Generated samples"

CLOSEST_PAIRS = 10
"""The number of generated samples that are shown with their nearest training samples."""

MAX_GRID_ROWS = 10
REAL_PER_ROW = 3
MAX_GENERATED_PER_ROW = 10
MIN_GENERATED_PER_ROW = 2
MAX_GRID_VALUES = 2**17
"""The grid of images has fewer columns if the generated ones would exceed this number of pixel values."""


def describe_exchange(generator_count: int, broadcast: Broadcast, context: ReportContext) -> Text:
    """Say what is sent in a round, where the samples come from, and what the metrics mean."""
    download = human_bytes(torch.float32.itemsize * broadcast.start.shape[-1])
    upload = human_bytes(torch.float32.itemsize * broadcast.reply_layout.size)
    if context.members == "clients":
        traffic = f"In a round every client receives {download} and sends {upload}"
    else:
        traffic = f"In a round every peer sends each of its neighbours {upload}"
    source = "the generator" if generator_count == 1 else f"the generators of {generator_count} {context.members}"
    if len(context.dataset.classes) > 1:
        metrics = (
            "Metrics named TSTR (train on synthetic, test on real) are accuracies on real samples of a classifier, "
            "such as k nearest neighbours (knn), that learned from generated samples alone."
        )
    else:
        metrics = "Density measures how realistic the samples are, and coverage how much of the real data they cover."
    text = f"{traffic}. Samples are those of {source}. They may reveal training data: nothing here bounds that."
    return Text("generated-words", "Generated samples", f"{text} {metrics}", section=SECTION)


def draw_sample_grid(draw: Callable[[Tensor], Tensor], model: Model, dataset: Dataset, shows_real: bool) -> Images:
    """Draw one row per class: if `shows_real`, its first real samples (or zeros), and then those of draw(labels)."""
    real_columns = REAL_PER_ROW if shows_real else 0
    classes = torch.arange(min(len(dataset.classes), MAX_GRID_ROWS))
    columns_that_fit = MAX_GRID_VALUES // (len(classes) * dataset.x[0].numel())
    columns = min(MAX_GENERATED_PER_ROW, max(MIN_GENERATED_PER_ROW, columns_that_fit))
    samples = _undo_scaling(draw(classes.repeat_interleave(columns)), dataset.scaling)
    rows = []
    for label, generated in enumerate(samples.split(columns)):
        real = _undo_scaling(dataset.x[dataset.y == label][:real_columns], dataset.scaling)
        padding = real.new_zeros(real_columns - len(real), *real.shape[1:])
        rows.append(torch.cat([real, padding, generated]))
    low, high = range_of(build_gan(model).design.form.output, dataset.x, dataset.scaling)
    if shows_real:
        title, remark = "Real samples, and generated ones to the right", "The real samples are training samples."
    else:
        title, remark = "Generated samples", "To see training samples beside them, set tracking.show_real_data = true."
    return Images(
        "generated",
        title,
        pixels_of(torch.cat(rows), low, high),
        columns=real_columns + columns,
        split=real_columns,
        series=True,
        caption=f"Rows: {', '.join(dataset.classes[: len(classes)])}. {remark}",
        section=SECTION,
    )


def tabulate_classes(accuracies: Mapping[str, Tensor], labels: Tensor, dataset: Dataset) -> Table:
    """Tabulate the accuracies {classifier: [classes]} of classifiers trained on generated samples with these labels."""
    class_count = len(dataset.classes)
    # A class without test samples has the accuracy NaN. A value above 1 makes it come last.
    worst_accuracy = torch.stack(list(accuracies.values())).nan_to_num(2).min(0).values
    test_counts = torch.bincount(dataset.test_y, minlength=class_count).tolist()
    generated_counts = torch.bincount(labels, minlength=class_count).tolist()
    rows = []
    for label in worst_accuracy.argsort(stable=True).tolist():
        percentages = [_format_percent(accuracy[label]) for accuracy in accuracies.values()]
        rows.append((dataset.classes[label], *percentages, generated_counts[label], test_counts[label]))
    return Table(
        "generated-classes",
        "Accuracy on real test samples, class by class",
        ("class", *map(in_words, accuracies), "generated", "test samples"),
        tuple(rows),
        caption="Classifiers are trained on generated samples only; the worst class comes first.",
        section=SECTION,
    )


def tabulate_baselines(classifiers: Sequence[str], context: ReportContext) -> Table:
    """Tabulate the round's TSTR against the Gaussian baseline and the real training samples."""
    percentages: dict[str, list[str]] = {}  # what was trained on -> the accuracy of each classifier
    for classifier in classifiers:
        metric = f"tstr_{classifier}_accuracy"
        for source, name in {"the generator": metric, **baselines_of(metric)}.items():
            percentages.setdefault(source, []).append(_format_percent(context.metrics.get(name)))
    return Table(
        "generated-baselines",
        "Accuracy on real test samples, beside the baselines",
        ("trained on", *map(in_words, classifiers)),
        tuple((source, *cells) for source, cells in percentages.items()),
        caption="The baseline fits one Gaussian per class to the pooled training data, and needs no training. Its "
        "classes share the covariance beyond their first principal axes.",
        section=SECTION,
    )


def report_copying(
    samples: Tensor, dataset: Dataset, shows_real: bool, device: torch.device = HOST
) -> list[ReportItem]:
    """Compare generated and held-out samples by their nearest training samples. `shows_real` adds the closest pairs."""
    check = on_device_or_host(partial(CopyCheck.of, samples, dataset.x[:], dataset.test_x), device)
    if isinstance(check, Verdict):  # the samples could not be compared
        return [_describe_verdict(check)]
    items: list[ReportItem] = [_describe_verdict(check.verdict), _tabulate_distances(check)]
    if shows_real and is_image(dataset.input_shape):
        items.append(_show_closest_pairs(check, dataset.scaling))
    return items


def _describe_verdict(verdict: Verdict) -> Text:
    sentence = f"{describe_copying(verdict).capitalize()}."
    return Text("generated-copying", "Copies of training samples", sentence, section=SECTION)


def _tabulate_distances(check: CopyCheck) -> Table:
    rows = []
    for name, neighbours in (("generated", check.generated), ("held out", check.held_out)):
        quantiles = neighbours.distances[:, 0].quantile(torch.tensor([0.0, 0.05, 0.5]))
        near_copies = _format_percent(neighbours.copies(check.close))
        rows.append((name, *(f"{distance:.3g}" for distance in quantiles), near_copies))
    return Table(
        "generated-copies",
        "Distance to the nearest training sample",
        ("samples", "smallest", "5th percentile", "median", "near copies"),
        tuple(rows),
        caption="Root mean square difference. A near copy is at most half as far from its nearest training sample as "
        f"from the second nearest distinct one, or within {check.close:.3g} of it. A generator that copies has smaller "
        "distances and more near copies than held-out data; blur lowers only the distances. Their absence is no "
        "privacy guarantee.",
        section=SECTION,
    )


def _show_closest_pairs(check: CopyCheck, scaling: Scaling | None) -> Images:
    """Show the samples that are much nearer to one training sample than to any other."""
    nearest, second_nearest = check.generated.distances.unbind(1)
    # With this floor, a sample within `check.close` of a training sample has at most the ratio 1/2 of a near copy.
    ratios = (nearest / second_nearest.clamp_min(2 * check.close)).nan_to_num(0)
    closest = ratios.argsort(stable=True)[:CLOSEST_PAIRS]
    pairs = torch.cat([check.samples[closest], check.training[check.generated.index[closest]]])
    pairs = _undo_scaling(pairs, scaling)
    pixels = pixels_of(pairs, float(pairs.min()), float(pairs.max()))
    title = "The generated samples that are most like copies, above their nearest training samples"
    return Images("generated-nearest", title, pixels, columns=len(closest), section=SECTION)


def report_membership(
    generators: Generators, context: ReportContext, blur: float, device: torch.device
) -> list[ReportItem]:
    """State whether the generator's class statistics identify training samples; nothing if it holds none."""
    run_audit = partial(audit_generator, generators.constants, context.dataset, context.training, blur)
    audit = on_device_or_host(run_audit, device)
    if audit is None:
        return []
    return [Text("generated-membership", "Membership audit", audit.summary, section=SECTION)]


def _undo_scaling(x: Tensor, scaling: Scaling | None) -> Tensor:
    return x if scaling is None else scaling.restored(x)


def _format_percent(value: Tensor | float | None) -> str:
    return f"{100 * float(value):.1f} %" if value is not None and isfinite(value) else "–"
