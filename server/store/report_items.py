"""The log of report items, exhibits.jsonl: which evaluations it keeps, and which of its lines a report needs."""

import re
from bisect import bisect_right
from collections.abc import Sequence
from math import ceil, inf
from pathlib import Path

from fedgen.server.store.json_lines import Line, parse_line, whole_lines

LOGGED_PER_DOUBLING = 16
"""The evaluations whose items are logged while a run doubles its length. The first 32 are therefore all logged."""

MOST_FRAMES = 12
"""The maximum number of rounds of a series of images that a report shows."""

BEGINNING = re.compile(rb'\{"round": (-?\d+), "by": "(\w+)", "kind": "\w+", "name": "([ !#-\[\]-~]*)"')
"""The round, source and name of a line as fedgen writes it, if the name has no escaped characters."""


def logs_items(round: int, evaluate_every: int) -> bool:
    """Return whether a round logs its report items. A resume cannot change that, as it depends on nothing else.

    >>> [round + 1 for round in range(30, 42) if logs_items(round, evaluate_every=1)]
    [31, 32, 34, 36, 38, 40, 42]
    """
    evaluation = ceil((round + 1) / evaluate_every)
    spacing = 1 << (max(evaluation, 0) // (2 * LOGGED_PER_DOUBLING)).bit_length()
    return evaluation % spacing == 0


def spread_frames(rounds: Sequence[float]) -> list[int]:
    """Choose at most `MOST_FRAMES` positions of sorted rounds, with the first and the last, evenly spaced in time.

    >>> spread_frames([*range(20), 40, 60, 80, 110])
    [0, 10, 19, 20, 21, 22, 23]
    """
    if len(rounds) <= MOST_FRAMES:
        return [*range(len(rounds))]
    first, span = rounds[0], max(round for round in rounds if round < inf) - rounds[0]
    targets = [first + span * frame / (MOST_FRAMES - 1) for frame in range(MOST_FRAMES - 1)]
    return sorted({*(bisect_right(rounds, target) - 1 for target in targets), len(rounds) - 1})


def read_shown_items(path: Path, notices: list[str]) -> list[Line]:
    """Read the newest line of each item, and the earlier ones that can be its frames, ordered by first appearance.

    Earlier versions logged every evaluation, which can take gigabytes. So the first pass keeps only line numbers.
    """
    numbers_by_item: dict[tuple[str, str], dict[float, int]] = {}
    for number, text in whole_lines(path, notices):
        round, source, name = _identify(path, number, text)
        numbers_by_item.setdefault((source, name), {})[round] = number  # a later line replaces one of the same round

    chosen = []
    for number_by_round in numbers_by_item.values():
        rounds = sorted(number_by_round)
        chosen += [number_by_round[rounds[position]] for position in spread_frames(rounds)]

    wanted = frozenset(chosen)
    lines = {number: parse_line(path, number, text) for number, text in whole_lines(path) if number in wanted}
    return [lines[number] for number in chosen if number in lines]  # a resume may have cut the log meanwhile


def _identify(path: Path, number: int, text: bytes) -> tuple[float, str, str]:
    """Return the round, source and name of a line. One without a round counts as the newest."""
    if found := BEGINNING.match(text):
        return int(found[1]), found[2].decode(), found[3].decode()
    line = parse_line(path, number, text)
    round = line.get("round")
    return round if isinstance(round, int) else inf, str(line.get("by")), str(line.get("name"))
