"""Writes the page of the example: each stage beside its baseline and with its warnings, and the table of variants."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, stdev

import numpy as np
from figures import draw_figure, image_strip, rule_weights, sent, settings_of
from jinja2 import Environment, FileSystemLoader, StrictUndefined
from matplotlib.ticker import EngFormatter

from fedgen import Result, load_data, load_generator

MOST_CLASSES, REAL, GENERATED = 20, 3, 9
"""The size of the table of samples."""

VERDICTS = "generated-copying", "generated-membership"
"""The items of the generator's report that say what it reveals."""

Variants = dict[str, list[tuple[Result, Result]]]
"""The classifier and the adapted model of each seed, by variant."""


@dataclass(frozen=True)
class Runs:
    """The three stages, and the `baseline` of the classifier, which has no generated samples."""

    generator: Result
    classifier: Result
    baseline: Result
    adapted: Result


def per_cent(share: float | None) -> str:
    return "not measured" if share is None else f"{100 * share:.1f} %"


def sample_rows(generator: Result) -> list[tuple[str, str, str]]:
    """Return the name of each class, with a strip of real images if these may be shown, and one of generated images."""
    experiment = settings_of(generator)
    shows_real = experiment.data.dataset.name == "domains:Domain" or experiment.tracking.show_real_data
    data = load_data(experiment)
    trained = load_generator(generator.folder)
    rows = []
    for label, name in enumerate(data.classes[:MOST_CLASSES]):
        real = data.x[(data.y == label).nonzero().flatten()[:REAL]]
        real = real if data.scaling is None else data.scaling.restored(real)
        generated = trained.sample(GENERATED, name, seed=label).x
        rows.append((name, image_strip(real.numpy()) if shows_real and len(real) else "", image_strip(generated)))
    return rows


def read_log(file: Path) -> list[dict]:
    """Read a log of the run folder, which has one JSON object per line."""
    if not file.exists():
        return []
    return [json.loads(line) for line in file.read_text("utf-8").splitlines()]


def warnings_of(result: Result) -> list[str]:
    """Return what is unusual about a stage, its notes, and what its generator reveals."""
    events = read_log(result.folder / "events.jsonl")
    warnings = []
    if result.state != "completed":
        warnings.append(f"the run ended as {result.state}")
    warnings.append(result.message)
    if rejected := sum(record.honest_rejected or 0 for record in result.records):
        warnings.append(f"admission rejected {rejected} of the honest peers' updates")
    if any(event["event"] == "bound_broken" for event in events):
        warnings.append("an inbox had more Byzantine peers than aggregation.f, so the rule gives no guarantee")
    warnings += [event["reason"] for event in events if event["event"] == "note"]
    newest_items = {item["name"]: item for item in read_log(result.folder / "exhibits.jsonl")}
    warnings += [f"{item['title']}: {item['text']}" for name, item in newest_items.items() if name in VERDICTS]
    return list(dict.fromkeys(warning for warning in warnings if warning))


def summary_of(result: Result) -> dict[str, object]:
    """Return what the page shows of every stage."""
    weights = [rule_weights(result, group)[1] for group in ("honest", "byzantine")]
    return {
        "rule": settings_of(result).aggregation.rule.name,
        "weights": [f"{np.mean(each):.2f}" for each in weights if each],
        "sent": EngFormatter(unit="B", places=1)(sent(result)[-1]),
        "warnings": warnings_of(result),
        "report": result.report and f"{result.folder.name}/{result.report.name}",
    }


def variant_rows(variants: Variants) -> list[list[str]]:
    rows = []
    for title, runs in variants.items():
        by_seed = [(first.metrics, last.initial_metrics, last.metrics) for first, last in runs]
        columns = [[100 * (each["accuracy"] or 0) for each in column] for column in zip(*by_seed, strict=True)]
        cells = [f"{mean(values):.1f} ± {stdev(values):.1f}" for values in columns]
        rows.append([title, *cells, f"{mean(sent(last)[-1] for _, last in runs) / 1000:,.0f}"])
    return rows


def write_page(out: Path, runs: Runs, variants: Variants, changes: Sequence[str], quick: bool = False) -> Path:
    """Write figure.png and index.html, and return the page's path. `changes` are the values of --set."""
    draw_figure(runs.generator, runs.classifier, runs.baseline, runs.adapted).savefig(out / "figure.png", dpi=100)
    templates = Environment(loader=FileSystemLoader(Path(__file__).parent), autoescape=True, undefined=StrictUndefined)
    templates.filters["per_cent"] = per_cent
    text = templates.get_template("page.html.jinja").render(
        runs=runs,
        settings=settings_of(runs.classifier),
        changes=changes,
        quick=quick,
        stages=[summary_of(each) for each in (runs.generator, runs.classifier, runs.adapted)],
        samples=sample_rows(runs.generator),
        most_classes=MOST_CLASSES,
        variants=variant_rows(variants),
    )
    page = out / "index.html"
    page.write_text(text, encoding="utf-8")
    return page
