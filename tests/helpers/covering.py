"""Chooses the cases of a cross product that are run: a fixed set in which every value of every parameter occurs."""

from collections import Counter, defaultdict

from tiers import name_of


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


def values_of(item):
    """Return the id that each `parametrize` marker and parametrised fixture contributes to a case."""
    return tuple(item.callspec._idlist) if hasattr(item, "callspec") else ()


def arguments_of(item):
    """Return the same as `values_of`, but with each argument by itself if the test has the marker `cross_product`."""
    if item.get_closest_marker("cross_product"):
        return tuple(map(repr, item.callspec.params.values()))
    return values_of(item)


def cross_products(items, values_of=values_of):
    """Yield the cases of each test in which at least two parameters vary independently.

    Its GPU cases count as a test of their own, since `make gputest` runs no other case of a covering set.
    """
    by_test = defaultdict(list)
    for item in items:
        by_test[name_of(item)[0], bool(item.get_closest_marker("gpu"))].append(item)
    for cases in by_test.values():
        parameters = zip(*map(values_of, cases), strict=True)
        if sum(len(set(values)) > 1 for values in parameters) > 1:
            yield cases
