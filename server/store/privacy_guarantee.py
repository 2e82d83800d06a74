"""The scope of a run's privacy guarantee: which models it covers, and what several runs cost together."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from math import isfinite
from typing import TYPE_CHECKING, Any

from fedgen.basics.json_types import Json, Table

if TYPE_CHECKING:
    from fedgen.privacy.ledger import PrivacyCost

COMMON, OWN = "model", "own models"
"""The values of a record's `covers`: the global model with all that derives from it, and the clients' models."""

SEARCH = "search"
"""The key under which the record of a run describes the other runs of its study."""

WITHHELD = "withheld"
"""The key of the reasons why no epsilon holds for a run, although it had noise."""

Record = Mapping[str, Any]
"""The contents of privacy.json in the current format (`StoredRun.privacy`). It is empty without noise."""

WITHOUT_NOISE: Record = {"releases": [{"what": "runs without noise", "multiplier": 0.0}]}


def model_guarantee(record: Record, of_client: bool = False) -> Table:
    """Return the record as it applies to one model, or {} if no noise covers that model.

    `of_client` selects a client's own model. Choosing one run of a study depends on all its runs, so the epsilon is
    that of their composition.
    """
    if not record or (OWN if of_client else COMMON) not in record["covers"]:
        return {}
    search = record.get(SEARCH)
    return {**record, "epsilon": search["epsilon"]} if search else {**record}


def withhold(record: Record, reasons: Sequence[str]) -> Table:
    """Return the record without any epsilon if there are reasons why none holds, and otherwise unchanged."""
    if not reasons:
        return {**record}
    nothing: Table = {"epsilon": dict.fromkeys(record["epsilon"])}
    search = {SEARCH: record[SEARCH] | nothing} if record.get(SEARCH) else {}
    return {**record, **nothing, **search, "covers": [], WITHHELD: [*reasons]}


def privacy_cost_of_search(record: Record, others: Sequence[Record]) -> Table:
    """Return the `SEARCH` entry of a run, given the records of the other runs of its study."""
    releases = [asdict(each) for each in spent_in(*(other or WITHOUT_NOISE for other in others))]
    record_of_all = with_epsilon({**record, SEARCH: {"runs": 1 + len(others), "releases": releases}})[SEARCH]
    assert isinstance(record_of_all, dict)
    return record_of_all


def with_epsilon(record: Record) -> Table:
    """Return the record with the epsilon of its study, which a run in progress does not store."""
    search = record.get(SEARCH)
    if not search or "epsilon" in search:
        return {**record}
    epsilon = total_epsilon((record, search), record["delta"], record["epsilon"])
    return {**record, SEARCH: {"runs": search["runs"], "epsilon": epsilon, "releases": search["releases"]}}


def total_epsilon(records: Sequence[Record], delta: float, units: Iterable[str]) -> dict[str, Json]:
    """Return {unit: epsilon} of the composition of these runs, with None where no guarantee holds."""
    from fedgen.privacy.ledger import epsilon_of  # needs torch

    entries = spent_in(*(record or WITHOUT_NOISE for record in records))
    epsilons = {unit: epsilon_of(entries, delta, unit) for unit in units}  # type: ignore[arg-type]
    return {unit: epsilon if isfinite(epsilon) else None for unit, epsilon in epsilons.items()}


def spent_in(*records: Record) -> list[PrivacyCost]:
    """Return the releases of these records, merged by kind."""
    from fedgen.privacy.ledger import spent_of  # needs torch

    times = Counter[Any]()
    for record in records:
        for release in (WITHOUT_NOISE if record.get(WITHHELD) else record)["releases"]:
            entry = spent_of({key: value for key, value in release.items() if key != "participants"})
            times[replace(entry, times=1)] += entry.times
    return [replace(kind, times=times[kind]) for kind in sorted(times, key=str)]
