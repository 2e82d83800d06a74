"""Writes the page of the example: each stage beside its baseline and with its warnings, and the table of variants."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, stdev

import numpy as np
from figures import draw_figure, image_strip, rule_weights, sent, settings_of
from jinja2 import Environment, FileSystemLoader, StrictUndefined

from fedgen import Result, load_generator
from fedgen.basics.amounts import human_bytes
from fedgen.exhibits import Text
from fedgen.federation.samples import load_dataset
from fedgen.server.report.header import STATE_WORDS, state_words
from fedgen.server.report.run_record import RunFolder
from fedgen.server.words import upper_first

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
    """Return the name of each class, with a strip of real and one of generated images."""
    data = load_dataset(settings_of(generator)).dataset
    trained = load_generator(generator.folder)
    rows = []
    for label, name in enumerate(data.classes[:MOST_CLASSES]):
        real = data.x[(data.y == label).nonzero().flatten()[:REAL]]
        real = real if data.scaling is None else data.scaling.restored(real)
        generated = trained.sample(GENERATED, name, seed=label).x
        rows.append((name, image_strip(real.numpy()) if len(real) else "", image_strip(generated)))
    return rows


def warnings_of(result: Result) -> list[str]:
    """Return what a stage's report says about its state, its notes, and what its generator reveals."""
    run = RunFolder.read(result.folder)
    state = state_words(run)
    found = [] if state == STATE_WORDS["completed"].format(member=run.members[:-1]) else [state]
    found.append(upper_first(result.message))
    found += [upper_first(event["reason"]) for event in run.events if event["event"] == "note"]
    items = [shown.exhibit for shown in run.exhibits if shown.exhibit.name in VERDICTS]
    found += [f"{item.title}: {item.text}" for item in items if isinstance(item, Text)]
    return list(dict.fromkeys(filter(None, [*found, *run.notices])))


def summary_of(result: Result) -> dict[str, object]:
    """Return what the page shows of every stage."""
    weights = [rule_weights(result, group)[1] for group in ("honest", "byzantine")]
    return {
        "rule": settings_of(result).aggregation.rule.name,
        "weights": [f"{np.mean(each):.2f}" for each in weights if each],
        "sent": human_bytes(sent(result)[-1]),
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
