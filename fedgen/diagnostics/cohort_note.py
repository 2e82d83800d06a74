"""Warns if the default cohort has too few clients to average out their differences."""

from __future__ import annotations

from fedgen.basics.notes import WarningNote
from fedgen.federation import Federation
from fedgen.settings.conditions import has_privacy

SMALL_COHORT = 5
"""The number of clients per round below which the default gets a warning."""


def small_cohort_note(federation: Federation) -> str:
    experiment = federation.unresolved
    section, clients = experiment.federation, experiment.data.clients
    is_default_used = section.cohort == "auto" and section.rounds > 0 and not section.concurrency
    if not is_default_used or experiment.concurrency >= min(SMALL_COHORT, clients):
        return ""
    remedy = "set federation.cohort = 1.0 for all clients, or the number that you want"
    if has_privacy(experiment.model_dump()):
        remedy += "; a larger cohort also changes the noise or the epsilon"
    return WarningNote(
        f"the default cohort of a tenth trains only {experiment.concurrency} of the {clients} clients at a time, which "
        f"can lower the accuracy; {remedy}"
    )
