"""Chooses the figures of a report, with their names, captions and descriptions."""

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

from fedgen.custom.bugs import raise_unless_custom
from fedgen.evaluation.metric_names import MetricName, Statistic, baselines_of, in_words
from fedgen.server.drawing.canvas import OUTCOME_COLOURS, PHASE_COLOURS, Canvas
from fedgen.server.drawing.chart import Chart
from fedgen.server.drawing.curves import (
    DASHED,
    MOST_STEPS,
    SOLID,
    CurveLine,
    Series,
    by_round,
    curves,
    means,
    round_bins,
    stacked_bars,
)
from fedgen.server.drawing.graph import graph
from fedgen.server.formatting import (
    finite,
    human_bytes,
    human_count,
    human_seconds,
    is_share,
    metric_label,
    printable,
    upper_first,
)
from fedgen.server.report.attack_outcome import exclusion_series
from fedgen.server.report.client_maps import client_maps
from fedgen.server.report.costs import CostOptions, cost_figures
from fedgen.server.report.exhibits import draw_exhibit
from fedgen.server.report.partition import draw_partition, partition_sentence
from fedgen.server.report.run_record import NetworkFacts, RunFolder
from fedgen.server.store.file_names import EXHIBITS


def draw(run: RunFolder, costs: CostOptions | None = None) -> dict[str, Chart]:
    """All figures for which the folder has numbers, in the order of the report."""
    return {figure.name: figure for figure in _figures(run, costs or CostOptions())}


def _figures(run: RunFolder, costs: CostOptions) -> Iterator[Chart]:
    by_rounds = _metric_figures(run)
    yield from (*by_rounds[:2], *cost_figures(run, costs), *by_rounds[2:])
    if run.records:
        if run.other_outcomes or len(set(run.column("clients", "admitted"))) > 1:
            yield _clients_figure(run)
        yield from _trust_figures(run)
        yield from client_maps(run)
        yield from _cost_figures(run)
        if ages := run.measured("gossip", ["staleness"]):
            buffered = run.setting("federation", "buffer")
            what, unit = ("buffered updates", "rounds") if buffered else ("merged messages", "ticks")
            yield _curves(run, "staleness", f"Staleness of {what}", {"mean": ages["staleness"]}, unit)
    yield from _variance_figures(run)
    if run.network is not None and len(run.network.edges):
        yield _network_figure(run, run.network)
    yield from _exhibit_figures(run)
    if (partition := run.used_partition) is not None:
        canvas = draw_partition(partition, run.members)
        yield Chart("partition", "Data partition", canvas, partition_sentence(partition, run.members))


def _curves(
    run: RunFolder,
    name: str,
    caption: str,
    series: Mapping[str, Series],
    label: str,
    *,
    percent: bool = False,
    log: bool = False,
    about_metric: bool = False,
) -> Chart:
    """Curves over the rounds, or text if no curve has a second point."""
    if all(len(rounds) < 2 for rounds, _ in series.values()):
        numbers = [
            f"{kind} {100 * values[0]:.2f} %" if percent else f"{kind} {values[0]:.4g}"
            for kind, (_, values) in series.items()
        ]
        round = int(next(iter(series.values()))[0][0])
        return Chart(name, caption, numbers=run.with_round(", ".join(numbers), round), about_metric=about_metric)
    canvas = by_round(series, label, percent=percent, log=log)
    words = f"{caption} over the rounds: {', '.join(series)}"
    return Chart(name, caption, canvas, words, about_metric=about_metric)


def _steps(
    run: RunFolder,
    name: str,
    what: str,
    draw: Callable[[], Canvas],
    amounts: Mapping[str, Sequence[float]],
    written: Callable[[float], str],
) -> Chart:
    """Amounts per round, or text for a single round and for the few exchanges of a run without rounds."""
    caption = f"{what} in each {'exchange' if run.without_rounds else 'round'}"
    if len(run.records) == 1 or run.without_rounds:
        numbers = "; ".join(f"{kind} {', '.join(map(written, values))}" for kind, values in amounts.items())
        return Chart(name, caption, numbers=run.with_round(numbers, run.rounds[0]))
    group = -(-len(run.records) // MOST_STEPS)
    steps = f" (each step the mean of {group})" if group > 1 else ""
    return Chart(name, caption + steps, draw(), f"{caption}: {', '.join(amounts)}")


def _metric_figures(run: RunFolder) -> list[Chart]:
    # 1. Group the curves by measure, as each measure gets one figure. Local test sets get figures of their own.
    by_measure: dict[str, dict[str, Series]] = defaultdict(dict)
    of_clients: dict[str, dict[str, Series]] = defaultdict(dict)
    for text, history in run.histories.items():
        name = MetricName.of(text)
        if name.of_clients:
            of_clients[name.measure] |= {name.statistic: history} if name.split == "test" else {}
        elif name.statistic == "mean":
            by_measure[name.measure][name.split] = history
        elif name.split == "test":
            by_measure[name.measure][OF_PEERS[name.statistic]] = history

    # 2. A generator's baselines move into the figure of the metric that is compared with them, and the accuracies of
    # single domains into one figure.
    for measure in [*by_measure]:
        for words, baseline in baselines_of(measure).items():
            if baseline in by_measure:
                by_measure[measure][words] = by_measure.pop(baseline)["test"]
    domains: dict[str, Series] = {}
    if "domain_accuracy" in run.histories:  # the mean of those of single domains
        for measure in [name for name in by_measure if name.endswith("_accuracy") and name != "domain_accuracy"]:
            splits = by_measure.pop(measure)
            domains |= {printable(measure.removesuffix("_accuracy")): splits["test"]} if "test" in splits else {}

    # 3. Draw at most 16 measures: accuracy, loss, other accuracies, and then the rest by name.
    order = sorted(
        by_measure, key=lambda name: (name != "accuracy", name != "loss", not name.endswith("accuracy"), name)
    )
    figures = [_metric_figure(run, number, measure, by_measure[measure]) for number, measure in enumerate(order[:16])]
    if domains:
        title = "Accuracy of each domain"
        figures.append(_curves(run, "domains", title, domains, "accuracy (%)", percent=True, about_metric=True))
    of_all = [_clients_metric_figure(run, measure, known) for measure, known in of_clients.items() if "client" in known]
    return [*figures, *of_all]


def _clients_metric_figure(run: RunFolder, measure: str, known: Mapping[str, Series]) -> Chart:
    series = {words: known[statistic] for statistic, words in OF_CLIENTS.items() if statistic in known}
    caption = f"{upper_first(in_words(printable(measure)))} of the clients on their local test sets"
    percent = is_share(measure)
    return _curves(
        run, f"clients-{_plain(measure)}", caption, series, metric_label(measure), percent=percent, about_metric=True
    )


OF_CLIENTS: Mapping[Statistic, str] = {
    "client": "mean",
    "client_sample_weighted": "weighted by samples",
    "client_median": "median",
    "client_p10": "10th percentile",
    "client_p90": "90th percentile",
    "client_worst_tenth": "worst tenth",
}
"""Statistic of the clients -> the name of its curve."""

OF_PEERS: Mapping[Statistic, str] = {
    "p10": "10th percentile",
    "p90": "90th percentile",
    "worst": "worst peer",
    "mean_model": "mean model",
    "client": "clients' own models",
}


def _variance_figures(run: RunFolder) -> Iterator[Chart]:
    captions = {
        "variance": "Variance of the weights, mean of the peers",
        "factor": "Factor of the variance correction, mean of the peers",
    }
    for part, caption in captions.items():
        if series := run.measured(part, run.names(part)):
            yield _curves(run, f"weights-{part}", caption, series, part, log=part == "variance")


def _network_figure(run: RunFolder, network: NetworkFacts) -> Chart:
    by_round = [record.peers for record in run.records if record.peers]
    values = [finite(value) for value in (by_round[-1].get("accuracy") or [] if by_round else [])]
    known = len(values) == network.peers and None not in values
    byzantine = sorted(peer for peer in run.byzantine if peer < network.peers)
    shares = [100 * value for value in values if value is not None] if known else None
    names = [run.name_of(peer) for peer in range(network.peers)]
    canvas = graph(network.edges, network.peers, shares, "accuracy (%)", byzantine, names)
    caption = "Graph of the peers" + (", coloured by accuracy" if known else "")
    drawn = " of any round" if run.redrawn else ""
    caption += f"; crosses mark Byzantine peers{drawn}" if byzantine else ""
    return Chart("network", caption, canvas, f"graph of {network.peers} peers")


def _metric_figure(run: RunFolder, index: int, base: str, splits: dict[str, Series]) -> Chart:
    order = ("test", "validation", "train", *OF_PEERS.values(), *baselines_of(base))
    series: dict[str, Series] = {split: splits[split] for split in order if split in splits}
    name = base if base in ("accuracy", "loss") else f"metric-{index}-{_plain(base)}"
    title = upper_first(in_words(printable(base)))
    return _curves(run, name, title, series, metric_label(base), percent=is_share(base), about_metric=True)


def _plain(name: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", name.lower())[:40]


def _clients_figure(run: RunFolder) -> Chart:
    parts = {name: run.column("clients", name) for name in ("admitted", *run.other_outcomes)}
    draw = partial(stacked_bars, run.rounds, parts, run.members, OUTCOME_COLOURS, whole=True)
    return _steps(run, "clients", run.members.capitalize(), draw, parts, human_count)


def _trust_figures(run: RunFolder) -> Iterator[Chart]:
    if groups := run.measured("aggregation", ("honest", "byzantine")):
        caption = "Trust of the rule: mean coefficient times the number of updates"
        lines = {"Byzantine" if name == "byzantine" else name: series for name, series in groups.items()}
        yield _curves(run, "trust", caption, lines, "relative weight (1: equal weights)")
    if exclusions := exclusion_series(run):
        caption = "Precision and recall of the rule's exclusions, against the true attackers"
        yield _curves(run, "exclusions", caption, exclusions, "fraction (%)", percent=True)
    if residual := run.measured("aggregation", ("residual",)):
        caption = "Largest variance of the updates along one direction around the aggregate (largest eigenvalue)"
        yield _curves(run, "residual", caption, residual, "largest variance")
    for name, figure, caption, note in TO_HONEST:
        if series := run.measured("aggregation", (name,)):
            curve = _curves(run, figure, caption, {"aggregate": series[name]}, caption.partition(" ")[0].lower())
            yield replace(curve, note=note)


TO_HONEST = (
    (
        "honest_distance",
        "honest-distance",
        "Distance of the aggregate from the mean of the honest updates, relative to the norm of that mean",
        "0: the attack had no effect. 1: the error is as large as that of a zero update.",
    ),
    (
        "honest_cosine",
        "honest-cosine",
        "Cosine between the aggregate and the mean of the honest updates",
        "1: the same direction. 0: orthogonal. Below 0: the model moves in the wrong direction.",
    ),
)
"""(number of a round, name of its figure, caption, how to read it)."""


def _exhibit_figures(run: RunFolder) -> Iterator[Chart]:
    """Figures of the exhibits; one that cannot be drawn is left out, with a notice."""
    for shown in run.exhibits:
        try:
            canvas = draw_exhibit(shown.exhibit)
        except Exception as error:
            raise_unless_custom()
            run.notices.append(f"{EXHIBITS}: {shown.exhibit.name!r} cannot be drawn: {printable(error)}.")
            continue
        if canvas:
            words = printable(shown.title.lower())
            yield Chart(shown.figure, shown.title, canvas, words, shown.exhibit.caption)


def _cost_figures(run: RunFolder) -> Iterator[Chart]:
    if parts := run.phase_seconds:
        yield _steps(
            run,
            "time",
            "Seconds",
            lambda: stacked_bars(run.rounds, parts, "seconds", PHASE_COLOURS),
            parts,
            human_seconds,
        )
    up, down = run.column("bytes", "up"), run.column("bytes", "down")
    flat = len(set(zip(up, down, strict=True))) == 1 and len(up) > 1  # the table says all about constant traffic
    if (any(up) or any(down)) and not flat:
        draw = partial(_traffic, run.rounds, up, down, run.members)
        yield _steps(run, "traffic", "Bytes", draw, {"up": up, "down": down}, human_bytes)


def _traffic(rounds: Sequence[int], up: Sequence[float], down: Sequence[float], members: str) -> Canvas:
    """Bytes up and down per round; beyond 200 rounds each step is the mean of several rounds."""
    largest = max(*up, *down)
    units = ((1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB"), (1.0, "bytes"))
    size, unit = next((unit for unit in units if largest >= unit[0]), units[-1])
    edges, groups = round_bins(rounds)
    lines = [
        CurveLine(edges, means(up, groups) / size, "blue", f"up (from {members})", SOLID),
        CurveLine(edges, means(down, groups) / size, "orange", f"down (to {members})", DASHED),
    ]
    return curves(lines, f"traffic a round ({unit})")
