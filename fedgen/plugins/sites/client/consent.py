"""The consent page: an offer in plain language, derived from the gate and the ledger, for the site's operator."""

from collections.abc import Iterator
from math import isfinite
from typing import Any

from fedgen.basics.amounts import format_count, human_bytes
from fedgen.contracts.method import Traits
from fedgen.contracts.table import question_of
from fedgen.files.keys import paths
from fedgen.migrations.stored_toml import stored_tables
from fedgen.plugins.sites.client.check import Trial
from fedgen.plugins.sites.client.gate import Gate
from fedgen.plugins.sites.client.ledger import STOPPED, composed_epsilon, total_costs
from fedgen.plugins.sites.client.offer import (
    SHOWN_DIGITS,
    SOURCE,
    Offer,
    class_statistics_of,
    pretrained_in,
    shares_noise,
    smallest_cohort,
)
from fedgen.plugins.sites.client.site import Site
from fedgen.plugins.tables.schema import Schema

MAX_LISTED = 12
"""The maximum number of columns, classes or changes in a list."""

MAX_PROTECTIVE_EPSILON = 20.0
"""The largest epsilon that the page still describes as protection, at a delta no larger than the site's own."""

CLASS_STATISTICS = {
    "exact": "The exact mean and covariance of each class, which identify every sample in it.",
    "noisy": "The mean and covariance of each class, with noise.",
    "summed": "The mean and covariance of each class, within a secure sum.",
}


def describe_offer(site: Site, trial: Trial) -> dict[str, str]:
    """Return the sections of the page as {heading: text}."""
    gate = trial.gate
    federation = gate.federation
    experiment = federation.experiment
    traits = federation.method_traits
    question = question_of(federation.method)
    method = experiment.training.method.name
    sizes = "" if traits.one_shot else f", {human_bytes(trial.sent_bytes)} each"
    seconds = trial.seconds * len(gate.rounds)
    sections = {
        "What is asked": question and f"{question}. Nothing is trained.",
        "What is learned": "" if question else f"{_describe_task(trial.offer, traits)}, by the method {method!r}.",
        "What is loaded": _describe_models(trial),
        "With whom": f"{_join_items(trial.offer.names)}, each on samples of its own; here {trial.samples}.",
        "What leaves this site": " ".join(_describe_outputs(trial, traits)),
        "How often": f"{format_count(len(gate.rounds), 'time')}{sizes}; it takes this machine "
        f"{_duration(seconds)} in all.",
        "Who can read it": _describe_readers(site, trial),
        "What protects it": _describe_protection(trial),
        "What is not hidden": _describe_leaks(gate),
        "What it costs": _describe_costs(site, trial),
        "What is new": _describe_changes(site, trial.offer),
    }
    return {question: answer for question, answer in sections.items() if answer}


def _describe_task(offer: Offer, traits: Traits) -> str:
    if not offer.columns:
        classes = offer.preparation["targets"].get("names") or ()
        return f"To distinguish {_join_items(classes)}" if classes else "To predict numeric targets"
    schema = Schema.of(offer.columns)
    names = [column.name for column in schema.columns if column.role == "feature"]
    (target,) = (column for column in schema.columns if column.role == "target")
    if traits.one_shot:
        return (
            f"To generate synthetic rows like those of all sites, with the columns {_join_items([*names, target.name])}"
        )
    categories = f" ({_join_items(target.categories, 'or')})" if target.categories else ""
    return f"To predict {target.name}{categories} from {_join_items(names)}"


def _describe_outputs(trial: Trial, traits: Traits) -> Iterator[str]:
    gate = trial.gate
    by_class = ", also per class" if gate.allow.reveals_labels else ""
    yield f"The number of samples{by_class}, and whether the file matches the schema."
    if statistics := class_statistics_of(gate.federation.experiment):
        yield CLASS_STATISTICS[statistics]
    if gate.gossips:
        yield "A model that was trained on them."
    elif question_of(gate.federation.method):
        yield "Sums over the rows that the question is about."
    elif traits.one_shot:
        yield "Counts of rows by the values of single columns and of pairs of columns."
    elif traits.replicated:
        yield "Directional derivatives of the loss on them, as a few bytes."
    else:
        yield "Model updates from training on them."
    if not gate.withholds_metrics and not traits.one_shot:
        yield "The training loss."
    if gate.evaluation_rounds:
        yield f"Metrics on the held-out samples, {format_count(len(gate.evaluation_rounds), 'time')}."
    if statistics != "exact":  # those of one or two samples determine them
        yield "Never a sample itself."


def _describe_readers(site: Site, trial: Trial) -> str:
    """Describe who can read this site's answers, and what the other sites receive."""
    server = f"the server at {site.file.keys.server}"
    key_caveat = (
        ""
        if trial.gate.knows_peers
        else " That holds only if the server names the true keys of the others; `peers` checks them."
    )
    if trial.gate.gossips:
        return f"The neighbours that merge the model; {server} relays it encrypted.{key_caveat}"
    traits = trial.gate.federation.method_traits
    others = (
        "receive the same bytes" if traits.replicated else f"get the common {'counts' if traits.one_shot else 'model'}"
    )
    others = "get nothing" if question_of(trial.gate.federation.method) else others
    if trial.gate.secure:
        return f"Nobody: {server} learns only the sum of all answers.{key_caveat} The others {others}."
    return f"The operator of {server}, who sees each answer separately. The others {others}."


def _describe_protection(trial: Trial) -> str:
    """Describe secure aggregation and noise, or state that there is neither."""
    gate = trial.gate
    noise = _describe_noise(gate)
    if question_of(gate.federation.method) and not noise:
        smallest = gate.federation.experiment.training.method.params["smallest"]
        noise = (
            f"Groups of fewer than {smallest} rows are withheld, but two questions that differ by one row can reveal "
            "that row."
        )
    if gate.secure:
        experiment = gate.federation.experiment
        members = smallest_cohort(experiment)
        min_clients = experiment.min_clients_of(members)
        # If all other sites in a sum collude, they can subtract their own answers from it.
        colluders = min(2 * min_clients - members, min_clients - 1)
        sums = (
            f"Secure aggregation: the server sees only the sum of {min_clients} or more of the {members} sites of a "
            f"round, unless {colluders} or more of them collude with it."
        )
        return f"{sums} {noise or 'A sum over few samples can still reveal much about them.'}"
    return noise or "Nothing: an answer can reveal much about the samples, especially if they are few."


def _describe_noise(gate: Gate) -> str:
    """Describe the noise from the costs that the gate will charge. Return "" if there is none."""
    experiment = gate.federation.experiment
    section = experiment.privacy

    # The site adds no noise, so any guarantee is only the server's claim.
    if not gate.noisy:
        if section.epsilon is None:
            return ""
        return (
            f"The server claims to add noise to the aggregate (client-level epsilon {section.epsilon:g}), which this "
            "site cannot check. That protects against those who see the model, not against the server."
        )

    epsilon = gate.run_budget.epsilon  # a server can repeat rounds up to this limit
    guarantee = f"epsilon {epsilon:.3g}, delta {section.delta:g}"

    # An answer without a planned cost has no noise, and neither has an evaluation.
    exact = sum(not costs for costs in gate.plan.values()) + len(gate.evaluation_rounds)
    if exact:
        answers = len(gate.plan) + len(gate.evaluation_rounds)
        return (
            f"Noise covers only {answers - exact} of the {answers} answers ({guarantee}). The other "
            f"{exact} have none, and can reveal much about the samples."
        )

    # A large delta makes weak noise look like a small epsilon, so the noise is also judged at the site's own delta.
    strict_epsilon = composed_epsilon(gate.planned_costs, min(section.delta, gate.allow.delta))
    if max(epsilon, strict_epsilon) > MAX_PROTECTIVE_EPSILON:
        return f"Almost nothing: the noise is too weak to hide a sample ({guarantee})."

    shared = gate.noise_contributors > 1 and shares_noise(experiment)
    return (
        f"Differential privacy, by noise that {'all sites add' if shared else 'this machine adds'}: with or without "
        f"any one sample, everything that {'the server sees' if shared else 'leaves'} in the rounds is about as likely "
        f"({guarantee}). Patterns that many samples share are not hidden."
    )


def _describe_leaks(gate: Gate) -> str:
    """Describe what the server learns despite all protections."""
    labels = ", also per class" if gate.allow.reveals_labels else ""
    dropped_rows = (
        "" if gate.allow.epsilon is not None else " Rows that are dropped for missing values are not counted."
    )
    stops = "; a failure stops the experiment until you accept it again" if gate.policy.noisy else ""
    return (
        f"That this site takes part, since when, and how many samples it has{labels}.{dropped_rows} "
        f"Whether an answer fails{stops}."
    )


def _describe_models(trial: Trial) -> str:
    """Describe the models that the site loads from a local folder or from the Hugging Face hub."""
    named = [
        f"{name} (revision {revision})" if revision else name
        for name, revision in pretrained_in(trial.offer, trial.gate.federation.experiment)
    ]
    return f"{_join_items(named)}, from a folder of that name here, or else from the Hugging Face hub." if named else ""


def _describe_costs(site: Site, trial: Trial) -> str:
    """Describe how much of the site's privacy budget is spent before and after this run."""
    gate = trial.gate
    allowed = gate.allow.epsilon
    if not gate.noisy:
        return ""
    if allowed is None:
        return "Every run of this experiment spends its epsilon again; allow.epsilon would limit all runs together."
    before = total_costs(site.states.ledger.answers())
    earlier = gate.legacy_epsilon()
    spent, after = (
        earlier + composed_epsilon(costs, gate.allow.delta) for costs in (before, before + gate.planned_costs)
    )
    failures = sum(entry.kind == STOPPED for entry in site.states.ledger.answers())
    caveats = f" In addition, the server has learned of {format_count(failures, 'failure')}." if failures else ""
    if gate.run_budget.epsilon > 1.01 * composed_epsilon(gate.planned_costs, gate.run_budget.delta):
        caveats += f" If the server repeats rounds, this run alone can spend up to {gate.run_budget.epsilon:.3g}."
    budget = (
        f"This site's privacy budget is epsilon {allowed:g}: {spent:.3g} is spent now, and {after:.3g} after this run."
    )
    return budget + caveats


def _describe_changes(site: Site, offer: Offer) -> str:
    """Describe what differs from the experiment that was accepted last."""
    last = site.states.last_accepted(offer.digest)
    if last is None:
        return "It is the first experiment that this site accepts."
    before, now = (dict(paths(stored_tables(each.experiment, SOURCE))) for each in (last, offer))
    changes = [
        f"{key} is {now.get(key, 'not set')} (was {before.get(key, 'not set')})"
        for key in sorted(before.keys() | now.keys())
        if before.get(key) != now.get(key)
    ]
    method = "training.method.name"
    if before.get(method) != now.get(method) and "question" in (before.get(method), now.get(method)):
        changes = [f"everything, as that experiment had the method {before.get(method)!r}"]
    if last.names != offer.names:
        changes.insert(0, f"the participants were {_join_items(last.names)}")
    if last.columns != offer.columns or last.preparation != offer.preparation:
        changes.append("columns, categories or their ranges")
    return f"Since {last.digest[:SHOWN_DIGITS]}, which was accepted last: {_join_items(changes) or 'nothing'}."


def _join_items(parts: Any, last: str = "and") -> str:
    shown = [*map(str, parts)]
    if len(shown) > MAX_LISTED:
        shown = [*shown[:MAX_LISTED], f"{len(shown) - MAX_LISTED:,} more"]
    return f" {last} ".join(filter(None, [", ".join(shown[:-1]), *shown[-1:]]))


def _duration(seconds: float) -> str:
    """Format a duration in words.

    >>> _duration(0.2), _duration(200), _duration(9000)
    ('a second', '3 minutes', '2.5 hours')
    """
    if not isfinite(seconds) or seconds < 1.5:
        return "a second"
    if seconds < 90:
        return f"{seconds:.0f} seconds"
    return f"{seconds / 60:.0f} minutes" if seconds < 5400 else f"{seconds / 3600:.1f} hours"
