"""Before the run, a note says that more participants are Byzantine than `aggregation.f`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from fedgen import Experiment
from fedgen.diagnostics.notes import low_f_note, notes
from fedgen.federation import Federation

ALL = {"cohort": 12}
RING = {"federation": {"mode": "gossip"}, "gossip": {"topology": "ring"}}


@pytest.mark.parametrize(
    ("tables", "told"),
    [
        (
            {"federation": ALL, "aggregation": {"rule": "multi_krum"}},
            "aggregation.f = 0 is all that 'multi_krum' is configured to tolerate, but 4 of 12 clients are Byzantine; "
            "set aggregation.f = 4",
        ),
        ({"federation": ALL, "aggregation": {"wrappers": ["nnm"]}}, "'mean' in 'nnm' is configured"),
        ({"federation": ALL, "aggregation": {"rule": "multi_krum", "f": 4}}, ""),
        ({"federation": ALL, "aggregation": {"rule": "bulyan", "f": 1}}, "of 12 updates it withstands 2; lower"),
        ({"federation": ALL}, ""),  # the mean withstands none, whatever f is
        ({"federation": ALL, "aggregation": {"rule": "foolsgold"}}, ""),
        ({"aggregation": {"rule": "median"}}, "about 1.33 in a cohort of 4; of 4 updates it withstands 1"),
        ({"federation": {"cohort": 9}, "aggregation": {"rule": "median", "f": 2}}, "of 9; set aggregation.f = 4"),
        ({"federation": {"cohort": 6}, "aggregation": {"rule": "median", "f": 2}}, ""),  # two of six, as expected
        (RING | {"aggregation": {"rule": "median", "f": 2}}, ""),  # a peer of a ring has two neighbours
        (
            RING | {"aggregation": {"rule": "median"}, "byzantine": {"attack": "ipm", "clients": [0, 6]}},
            "4 honest peers have more Byzantine neighbours than that, up to 1; of 2 updates it withstands none",
        ),
        (
            RING | {"gossip": {"topology": "complete"}, "aggregation": {"rule": "median", "f": 1}},
            "8 honest peers have more Byzantine neighbours than that, up to 4; set aggregation.f = 4",
        ),
        (RING | {"byzantine": {"attack": "ipm", "clients": [0, 6]}}, ""),
    ],
    ids=str,
)
def test_a_bound_that_is_too_low_is_noted(tables: dict[str, Any], told: str, tiny: Callable[..., Experiment]) -> None:
    found = low_f_note(Federation(tiny(**{"byzantine": {"attack": "sign_flip", "clients": 4}} | tables)))
    assert told in found
    assert bool(told) == bool(found)


def test_the_low_f_note_appears_before_a_run(tiny: Callable[..., Experiment]) -> None:
    attacked = {"federation": ALL, "aggregation": {"rule": "krum"}, "byzantine": {"attack": "ipm", "clients": [1, 2]}}
    [note] = notes(Federation(tiny(**attacked)))
    assert note.endswith("2 of 12 clients are Byzantine; set aggregation.f = 2")
    late = attacked | {"byzantine": {"attack": "ipm", "clients": 2, "start": 2}}
    assert low_f_note(Federation(tiny(**late))) == ""
