"""An unset `aggregation.f` follows the attackers, and a warning says if f is too low."""

import re
from collections.abc import Callable
from typing import Any

import pytest
import torch

import fedgen
from fedgen import Experiment, registry
from fedgen.aggregation.rule_traits import is_mean_without_f
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.bound_notes import derived_f_note, exceeds_bound, insufficient_f_note, low_f_note
from fedgen.federation.notes.collect import notes
from fedgen.server import experiment_file
from fedgen.server.rounds.gossip.inbox_sizes import check_inbox_sizes
from fedgen.settings.parsing import parse_experiment

ALL = {"cohort": 12}
RING = {"federation": {"mode": "gossip"}, "gossip": {"topology": "ring"}}


@pytest.mark.parametrize(
    ("tables", "told"),
    [
        (
            {"federation": ALL, "aggregation": {"rule": "multi_krum", "f": 0}},
            "aggregation.f = 0 is all that 'multi_krum' is configured to tolerate, but 4 of 12 clients are Byzantine; "
            "set aggregation.f = 4",
        ),
        ({"federation": ALL, "aggregation": {"wrappers": ["nnm"], "f": 0}}, "'mean' in 'nnm' is configured"),
        ({"federation": ALL, "aggregation": {"rule": "multi_krum", "f": 4}}, ""),
        ({"federation": ALL, "aggregation": {"rule": "bulyan", "f": 1}}, "of 12 updates it withstands 2; lower"),
        ({"federation": ALL}, ""),  # the mean withstands none, whatever f is
        ({"federation": ALL, "aggregation": {"rule": "foolsgold"}}, ""),
        ({"aggregation": {"rule": "median"}}, "about 1.33 in a cohort of 4; of 4 updates it withstands 1"),
        (
            {"aggregation": {"rule": "median"}},
            "use a larger cohort, such as federation.cohort = 9 with aggregation.f = 4",
        ),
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


@pytest.mark.ci
def test_the_low_f_note_appears_before_a_run(tiny: Callable[..., Experiment]) -> None:
    attacked = {
        "federation": ALL,
        "aggregation": {"rule": "krum", "f": 0},
        "byzantine": {"attack": "ipm", "clients": [1, 2]},
    }
    [note] = notes(Federation(tiny(**attacked)))
    assert note.endswith("2 of 12 clients are Byzantine; set aggregation.f = 2")
    late = attacked | {"byzantine": {"attack": "ipm", "clients": 2, "start": 2}}
    assert low_f_note(Federation(tiny(**late))) == ""


@pytest.mark.parametrize(
    ("rule", "attackers", "is_exceeded"), [("median", 4, False), ("median", 5, True), ("trimmed_mean", 4, True)]
)
def test_an_unlucky_cohort_breaks_the_median_only_with_a_majority(
    rule: str, attackers: int, is_exceeded: bool, tiny: Callable[..., Experiment]
) -> None:
    tables = {"federation": {"cohort": 9}, "aggregation": {"rule": rule}}
    federation = Federation(tiny(byzantine={"attack": "sign_flip", "clients": 4}, **tables))
    assert federation.experiment.aggregation.f == 3
    assert exceeds_bound(federation, attackers, cohort=9) == is_exceeded


COMPLETE = RING | {"gossip": {"topology": "complete"}}


@pytest.mark.parametrize(
    ("tables", "f"),
    [
        ({}, 4),
        ({"aggregation": {"rule": "trimmed_mean", "f": 0}}, 0),
        ({"aggregation": {"rule": "mean"}}, 0),
        ({"aggregation": {"rule": "auto"}}, 2),
        ({"aggregation": {"rule": "bulyan"}}, 2),
        ({"aggregation": {"rule": "median", "wrappers": ["bucketing"]}}, 2),
        ({"aggregation": {"wrappers": ["nnm"]}}, 4),
        ({"aggregation": {"rule": "fltrust"}, "byzantine": {"clients": 8}}, 8),
        ({"aggregation": {"rule": "foolsgold"}, "byzantine": {"clients": 8}}, 5),
        ({"byzantine": {}}, 0),
        ({"federation": {"cohort": 7}}, 3),
        ({"federation": {"buffer": 6, "concurrency": 12}}, 2),
        ({"federation": {"cohort": 7}, "byzantine": {"attack": "ipm", "clients": 4, "per_cohort": 1}}, 1),
        (RING, 0),
        (COMPLETE, 4),
        (COMPLETE | {"aggregation": {"rule": "auto"}}, 4),
        (RING | {"gossip": {"topology": "exponential"}}, 1),
    ],
    ids=str,
)
def test_an_unset_bound_follows_the_attackers(tables, f, tiny):
    usual = {"federation": ALL, "aggregation": {"rule": "trimmed_mean"}, "byzantine": {"attack": "ipm", "clients": 4}}
    federation = Federation(parse_experiment(experiment_file.dump(tiny(**usual | tables))))
    assert federation.experiment.model_dump()["aggregation"]["f"] == f
    assert not f or any(f"f = {f}" in note for note in notes(federation))


def test_an_unset_bound_reads_as_zero_and_stays_unset():
    section = Experiment().replace(aggregation={"rule": "krum"}).aggregation
    assert (section.f, section.model_dump()["f"]) == (0, "auto")


@pytest.mark.parametrize(
    "name", sorted(set(registry.places("rule")) - {"mean", "foolsgold", "learned_weights"})
)  # no f
def test_the_rules_that_are_a_mean_without_f_declare_it(name):
    rule = registry.build("rule", name, {})
    rows = torch.randn(8, 50, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    rows[0] *= 100
    aggregate = rule(rows, root=rows[1], model=rows[2]).aggregate
    is_mean = bool(torch.cosine_similarity(aggregate, rows.mean(0), dim=0) > 1 - 1e-9)
    assert is_mean_without_f(rule) == is_mean


@pytest.mark.parametrize(
    ("aggregation", "warns"),
    [
        ({"rule": "trimmed_mean"}, True),
        ({"rule": "trimmed_mean", "f": 1}, False),
        ({"rule": "trimmed_mean", "wrappers": ["clip"]}, False),
        ({"rule": "median"}, False),
        ({"rule": "median", "wrappers": ["nnm"]}, True),
        ({"wrappers": ["arc"]}, True),
        ({}, False),
    ],
    ids=str,
)
def test_a_rule_that_is_a_mean_warns_without_attackers(aggregation, warns, tiny):
    assert bool(insufficient_f_note(Federation(tiny(aggregation=aggregation)))) == warns


@pytest.mark.ci
def test_the_rule_auto_warns_if_it_replaces_an_explicit_zero(tiny):
    def note_for(**bound):
        return derived_f_note(Federation(tiny(federation={"cohort": 12}, aggregation={"rule": "auto", **bound})))

    assert "has f = 2" in note_for(f=0)
    assert note_for() == note_for(f=1) == ""


@pytest.mark.ci
def test_the_advised_f_fits_the_smallest_inbox_of_a_fixed_graph(tiny: Callable[..., Experiment]) -> None:
    ring_with_chord = [[peer, (peer + 1) % 12] for peer in range(12)] + [[3, 9]]
    experiment = tiny(
        federation={"mode": "gossip"},
        gossip={"topology": {"name": "file", "edges": ring_with_chord}},
        aggregation={"rule": "median"},
        byzantine={"attack": "ipm", "clients": [0]},
    )
    with pytest.raises(SettingError, match=r"aggregation\.f = 1"):
        check_inbox_sizes(Federation(experiment.replace(aggregation={"f": 1})))
    note = low_f_note(Federation(experiment))
    assert "set aggregation.f" not in note
    assert "of 2 updates" in note


def test_the_advised_cohort_removes_the_warning(tiny):
    def warn(cohort, **aggregation):
        attacked = {"data": {"clients": 20}, "byzantine": {"attack": "sign_flip", "clients": 4}}
        experiment = tiny(**attacked, federation={"cohort": cohort}, aggregation={"rule": "auto", **aggregation})
        return low_f_note(Federation(experiment))

    cohort, f = map(int, re.search(r"federation.cohort = (\d+) with aggregation.f = (\d+)", warn(2)).groups())
    assert not warn(cohort, f=f)


def test_a_buffered_server_is_advised_a_larger_buffer(tiny):
    def warn(buffer, **aggregation):
        attacked = {"data": {"clients": 20}, "byzantine": {"attack": "sign_flip", "clients": 4}}
        federation = {"cohort": 10, "buffer": buffer}
        experiment = tiny(**attacked, federation=federation, aggregation={"rule": "median", **aggregation})
        return low_f_note(Federation(experiment))

    buffer, f = map(int, re.search(r"federation.buffer = (\d+) with aggregation.f = (\d+)", warn(2)).groups())
    assert not warn(buffer, f=f)


@pytest.mark.parametrize(
    ("mode", "method"),
    [("star", "sgd"), ("gossip", "sgd"), ("gossip", {"name": "spsa", "shared": True})],
    ids=["star", "gossip", "flooding"],
)
@pytest.mark.parametrize("f", [0, 1])
def test_a_refusal_advises_lowering_f_only_if_it_is_positive(mode, method, f):
    experiment = Experiment(
        data={"clients": 2 + f},
        training={"method": method},
        federation={"mode": mode, "cohort": 1.0},
        gossip={"topology": "complete"} if mode == "gossip" else {},
        aggregation={"rule": "krum", "f": f},
    )
    with pytest.raises(SettingError, match="to tolerate") as refusal:
        fedgen.check(experiment)
    assert ("lower aggregation.f" in str(refusal.value)) == (f > 0)
