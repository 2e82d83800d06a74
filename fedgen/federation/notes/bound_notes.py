"""Notes on the bound `aggregation.f`: where it comes from, and whether it is too low.

f is the number of Byzantine updates that the rule is told to withstand, in a cohort or in a gossip peer's inbox.

A run prints `derived_f_note` and `insufficient_f_note`. The latter covers two problems: more attackers than f, which
`low_f_note` finds, and a rule that f = 0 turns into a plain mean, such as the trimmed mean.
"""

from math import ceil, sqrt

import torch

from fedgen.aggregation.rule_traits import ignores_f, is_mean_without_f
from fedgen.basics.notes import Topic
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.federation.defaults.byzantine_bound import attackers_per_round, byzantine_exposure
from fedgen.settings.choice import name_with_wrappers
from fedgen.settings.predicates import RULES_CHOOSING_F


def derived_f_note(federation: Federation) -> str:
    """Show the f that the run has derived. A rule that chooses f has its own note; "auto" warns if it replaces a 0."""
    as_written = federation.unresolved.aggregation
    f = federation.experiment.aggregation.f
    if not f:
        return ""
    has_explicit_zero = not as_written.f and not as_written.has_default_f
    if has_explicit_zero:  # only the rule "auto" replaces it
        return Topic.COMBINATION.warning(
            f'the rule "auto" takes aggregation.f = 0 as unset, and has f = {f}; leave aggregation.f out, or choose '
            'the rule "voices" for f = 0'
        )
    is_set_by_user = not as_written.has_default_f
    if is_set_by_user or as_written.rule.name in RULES_CHOOSING_F:
        return ""
    where = "among a peer's neighbours" if federation.experiment.merges_models else "in a round"
    return f"aggregation.f = {f}, derived from the declared attackers {where} and from what the rule can tolerate"


def insufficient_f_note(federation: Federation) -> str:
    """Warn if the attackers exceed f, or if the rule is a plain mean for want of f."""
    section = federation.experiment.aggregation
    low_f_warning = low_f_note(federation)
    if section.f or not is_mean_without_f(federation.rule):
        return low_f_warning
    if low_f_warning:
        return Topic.UNDEFENDED.warning(f"{low_f_warning}. With f = 0, the rule is a plain mean")
    finding = f"with aggregation.f = 0, {name_with_wrappers(section.rule, section.wrappers)} is a plain mean"
    if (
        federation.experiment.byzantine.has_no_attackers_on_purpose
        or not federation.unresolved.aggregation.has_default_f
    ):
        return finding  # a baseline
    return Topic.UNDEFENDED.warning(
        f"{finding}; set aggregation.f to the number of Byzantine updates that it should tolerate"
    )


def is_f_relevant(components: Components) -> bool:
    """Return whether f matters: there is an attack, and the rule's minimum number of rows grows with f."""
    rule = components.rule
    attacked = components.experiment.byzantine.attack.name != "none"
    return attacked and not rule.linear and rule.minimum(components.experiment.data.clients) > rule.minimum(0)


def exceeds_bound(components: Components, attackers: int, cohort: int) -> bool:
    """Return whether a cohort has too many attackers. Above their mean number, the median needs no higher f."""
    _, f = components.f_setting_and_value
    if ignores_f(components.rule) and attackers_per_round(components.experiment, cohort) <= f < attackers:
        return components.rule.minimum(attackers) > cohort
    return attackers > f


def low_f_note(components: Components) -> str:
    """Return the warning for more Byzantine participants than `aggregation.f`, or "" if the bound holds."""
    experiment = components.experiment
    ids_or_count = experiment.byzantine.clients
    attackers = len(set(ids_or_count)) if isinstance(ids_or_count, list) else ids_or_count
    if not attackers or experiment.byzantine.start >= experiment.federation.rounds or not is_f_relevant(components):
        return ""
    if components.method_traits.own_server:  # its cohorts are unknown; the run logs those that break the bound
        return ""
    return _excess_in_inboxes(components) if experiment.merges_models else _excess_in_cohorts(components, attackers)


def _excess_in_cohorts(components: Components, attackers: int) -> str:
    clients = components.experiment.data.clients
    cohort = components.experiment.cohort_size
    per_cohort = components.experiment.byzantine.per_cohort
    expected = attackers * cohort / clients if per_cohort is None else per_cohort
    _, f = components.f_setting_and_value
    if expected <= f:
        return ""
    finding = f"{attackers} of {clients} clients are Byzantine"
    if per_cohort is not None:
        finding = f"byzantine.per_cohort = {per_cohort}"
    elif cohort < clients:
        finding += f", about {expected:.3g} in a cohort of {cohort}"
    likely_maximum = _find_likely_maximum(components, attackers, cohort)
    return _describe_excess(components, finding, likely_maximum, cohort, _advise_larger_cohort(components, attackers))


def _find_likely_maximum(components: Components, attackers: int, cohort: int) -> int:
    """Return a number of attackers that few cohorts of this size exceed."""
    clients = components.experiment.data.clients
    per_cohort = components.experiment.byzantine.per_cohort
    if per_cohort is not None:
        return per_cohort
    if cohort == clients:
        return attackers
    # That is two standard deviations of the hypergeometric distribution above its mean.
    expected = attackers * cohort / clients
    deviation = sqrt(expected * (1 - attackers / clients) * (clients - cohort) / (clients - 1))
    return min(attackers, cohort, ceil(expected + 2 * deviation))


def _advise_larger_cohort(components: Components, attackers: int) -> str:
    """Return the settings of the next larger cohort in which the rule withstands the attackers, or "" if none does."""
    setting, _ = components.f_setting_and_value
    key = "buffer" if components.experiment.federation.buffer else "cohort"
    for cohort in range(components.experiment.cohort_size + 1, components.experiment.data.clients + 1):
        f = _find_likely_maximum(components, attackers, cohort)
        if components.rule.minimum(f) <= cohort:
            return f"use a larger {key}, such as federation.{key} = {cohort} with {setting} = {f}"
    return ""


def _excess_in_inboxes(components: Components) -> str:
    """Check the bound f on the first attacked graph, if peers wait for all their neighbours."""
    experiment = components.experiment
    start = experiment.byzantine.start
    merges_partial_inboxes = experiment.gossip.clock == "events" and experiment.virtual_time.inbox < 1
    if merges_partial_inboxes:
        return ""
    graph = components.network.graph(start)
    counts = byzantine_exposure(components.participants, graph.in_weights, torch.arange(graph.peers), start)
    _, f = components.f_setting_and_value
    exposed_peers = int((counts > f).sum())
    if not exposed_peers:
        return ""
    max_attackers = int(counts.max())
    finding = f"{exposed_peers} honest peers have more Byzantine neighbours than that, up to {max_attackers}"
    # A fixed graph is refused if any inbox is too small for f, and a changing one only if all are.
    inbox_size = graph.degrees.min() if components.network.static else graph.degrees.max()
    return _describe_excess(components, finding, max_attackers, int(inbox_size))


def _describe_excess(
    components: Components, finding: str, max_attackers: int, update_count: int, advice: str = ""
) -> str:
    """Word the warning for up to `max_attackers` Byzantine rows among `update_count`, with any `advice` on too few."""
    aggregation = components.experiment.aggregation
    rule = name_with_wrappers(aggregation.rule, aggregation.wrappers)
    largest_f = max_attackers
    while largest_f > 0 and components.rule.minimum(largest_f) > update_count:  # the rule would need more updates
        largest_f -= 1
    setting, f = components.f_setting_and_value
    remedy = f"set {setting} = {max_attackers}"
    if largest_f < max_attackers:
        advice = advice or "lower byzantine.clients or choose another rule"
        remedy = f"of {update_count} updates it withstands {largest_f or 'none'}; {advice}"
    return Topic.UNDEFENDED.warning(
        f"{setting} = {f} is all that {rule} is configured to tolerate, but {finding}; {remedy}"
    )
