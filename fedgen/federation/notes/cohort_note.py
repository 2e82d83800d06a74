"""Warns if the default cohort has too few clients to average out their differences, or leaves none to select."""

from fedgen.basics.notes import Topic
from fedgen.custom.origin import names_custom_code
from fedgen.federation import Federation
from fedgen.settings.predicates import has_privacy

SMALL_COHORT = 5
"""The number of clients per round below which the default gets a warning."""


def small_cohort_note(federation: Federation) -> str:
    experiment = federation.unresolved
    section = experiment.federation
    clients = experiment.data.clients
    is_default_used = section.has_default_cohort and section.rounds > 0 and not section.concurrency
    if not is_default_used or experiment.concurrency >= min(SMALL_COHORT, clients):
        return ""
    remedy = "set federation.cohort = 1.0 for all clients, or the number that you want"
    if has_privacy(experiment.model_dump()):
        remedy += "; a larger cohort also changes the noise or the epsilon"
    return Topic.SMALL_COHORT.warning(
        f"the default cohort of a tenth trains only {experiment.concurrency} of the {clients} clients at a time, which "
        f"can lower the accuracy; {remedy}"
    )


def idle_selection_note(federation: Federation) -> str:
    experiment = federation.unresolved
    section = experiment.federation
    clients = experiment.data.clients
    name = section.selection.name
    is_custom = names_custom_code(name)  # it may select fewer clients than the cohort has
    if name == "uniform" or is_custom or not section.has_default_cohort or section.cohort != 1.0:
        return ""
    return Topic.NO_EFFECT.warning(
        f'federation.selection = "{name}" has no effect, as the default cohort has all {clients} clients; set '
        "federation.cohort to fewer",
        ["federation.selection"],
    )
