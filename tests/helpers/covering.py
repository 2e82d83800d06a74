"""Chooses the cases of a cross product that are run: a fixed set in which every value of every parameter occurs."""

from collections import Counter


def covering_set(cases, required):
    """Return the `required` cases, and further ones until every value occurs. A case is a tuple of values."""
    chosen = list(required)
    uses = Counter(value for case in chosen for value in enumerate(case))

    def merit(case):
        """Prefer many new values, and then rarely used ones."""
        counts = [uses[value] for value in enumerate(case)]
        return counts.count(0), -sum(counts)

    while candidates := [case for case in cases if any(not uses[value] for value in enumerate(case))]:
        chosen.append(max(candidates, key=merit))
        uses.update(enumerate(chosen[-1]))
    return chosen
