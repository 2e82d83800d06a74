"""Names the honest clients that a defence has often excluded, since the model then hardly learns from their data."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import torch

from fedgen.basics.json_types import Table
from fedgen.basics.notes import Topic
from fedgen.federation import Federation
from fedgen.server.formatting import join_words
from fedgen.server.store.logs import each_event

TOLERATED_FRACTION = 0.1
"""The fraction of its rounds in which a client may be excluded without a note."""


def exclusion_note(federation: Federation, folder: Path) -> str:
    """Return the note, or "". It is not for rules such as Krum, which exclude clients by design."""
    # "voices" and "history" are meant to keep honest clients, so all their exclusions count. Beside any other rule,
    # only those of the filter "rare_inputs" do.
    section = federation.experiment.aggregation
    parts = {part.name for part in (section.rule, *section.wrappers)}
    only_filter = parts.isdisjoint({"voices", "history"})
    if only_filter and "rare_inputs" not in parts:
        return ""

    # A client is measured against the rounds in which it sent an update, not against all rounds.
    rounds, excluded = Counter[str](), Counter[str]()
    for event in each_event(folder, "aggregated"):
        for name, is_excluded in _honest_senders(federation, event, only_filter):
            rounds[name] += 1
            excluded[name] += is_excluded
    often = [
        f"{name} in {count} of its {rounds[name]} rounds"
        for name, count in excluded.most_common()
        if count > TOLERATED_FRACTION * rounds[name]
    ]
    if not often:
        return ""

    if federation.run_info.cross_silo:  # nobody knows which sites are honest
        whom = f"{join_words(often)}; if such a site is honest, the model has learned less from its data"
    else:
        whom = f"honest clients, so the model has learned less from their data: {join_words(often)}"
    if only_filter:
        return Topic.EXCLUDED.warning(
            f"'rare_inputs' excluded {whom}. Unusual inputs or rare classes can cause this, so compare with a run "
            "without this filter"
        )
    cause = "Unusual data can cause this, so compare with another aggregation.rule"
    if federation.experiment.training.steps is None:
        cause = "Unusual data or many local steps can cause this; training.steps gives all clients the same number"
    return Topic.EXCLUDED.warning(f"the aggregation rule excluded {whom}. {cause}")


def _honest_senders(federation: Federation, event: Table, only_filter: bool) -> Iterator[tuple[str, bool]]:
    """Yield each honest sender's name and whether it was excluded; with `only_filter`, as a suspect of the filter."""
    clients = event["clients"]
    names: list[object] = event.get("names") or clients
    compromised = federation.participants.is_compromised(torch.tensor(clients), event["round"]).tolist()
    for place, name in enumerate(map(str, names)):
        if not (compromised[place] and federation.experiment.byzantine.has_attack):
            has_no_weight = any(event[key][place] == 0 for key in ("coefficients", "voice") if key in event)
            is_named = "excluded" in event and bool(event["excluded"][place])
            counts = not only_filter or ("rarity" in event and event["rarity"][place] > 1)
            yield f"client {name}" if name.isdigit() else name, counts and (has_no_weight or is_named)
