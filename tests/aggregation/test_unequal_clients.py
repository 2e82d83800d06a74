"""`auto` keeps large honest clients without reading sample counts, and a run names those that it often excludes."""

import json
from collections import Counter

import pytest
import torch
from messages import missing

from fedgen import Experiment, run
from fedgen.aggregation.voices import Voices
from fedgen.parameters import Layout

ROUNDS = 12


def updates(common, noise):
    """Return nine updates, of which the first has these multiples of the common part and of the others' noise."""
    generator = torch.Generator().manual_seed(0)
    shared, own = torch.randn(400, generator=generator), 2 * torch.randn(9, 400, generator=generator)
    return torch.cat([(common * shared + noise * own[0])[None], shared + own[1:]])


@pytest.mark.parametrize(("noise", "spares", "is_heard"), [(6, True, True), (6, False, False), (36, True, False)])
def test_a_distant_update_counts_only_if_it_is_well_aligned(noise, spares, is_heard):
    assert (Voices(spare_aligned=spares)(updates(36, noise), f=2).diagnostics.by_row["voice"][0] > 0) == is_heard


@pytest.mark.parametrize("factor", [0.0, 3.0, -3.0, 1e6])
def test_attackers_cannot_make_the_rescaled_aggregate_longer_than_an_honest_update(factor):
    rows = updates(9, 3)
    rows[-2:] = factor * rows[0]
    aggregate = Voices(spare_aligned=True, rescale=True)(rows, f=2).aggregate
    assert 0 < aggregate.norm() <= rows[:-2].norm(dim=1).max()


def test_parallel_updates_are_rescaled_to_the_longest_that_must_be_honest():
    rows = torch.tensor([[1.0], [1.0], [1.0], [4.0], [9.0]])
    assert Voices(rescale=True)(rows, f=1).aggregate.item() == pytest.approx(4)
    assert Voices(rescale=True)(0 * rows, f=1).aggregate.item() == 0


def test_appended_tensors_are_not_rescaled():
    rows, layout = updates(9, 3), Layout({"weight": (200,)}).extended(control=(200,))
    plain, rescaled = (Voices(rescale=rescale)(rows, f=2, layout=layout).aggregate for rescale in (False, True))
    assert torch.equal(plain, rescaled)


def unequal(rule="auto", **tables):
    """Return an experiment in which one of eight clients has 39 % of the samples."""
    return Experiment(
        data={"clients": 8, "partition": "quantity"},
        model={"name": "mlp", "hidden": [16]},
        federation={"rounds": ROUNDS, "cohort": 1.0, "evaluate_every": ROUNDS},
        aggregation={"rule": rule, **tables.pop("aggregation", {})},
        runtime={"backend": "serial"},
        tracking={"report": False},
        **tables,
    )


def events(result, kind):
    lines = map(json.loads, (result.folder / "events.jsonl").read_text().splitlines())
    return [event for event in lines if event["event"] == kind]


def exclusions(result):
    return Counter(
        client
        for event in events(result, "aggregated")
        for client, coefficient in zip(event["clients"], event["coefficients"], strict=True)
        if coefficient == 0
    )


def largest_client(result):
    samples = json.loads((result.folder / "partition.json").read_text())["samples"]
    return samples.index(max(samples))


def exclusion_notes(result):
    return [event["reason"] for event in events(result, "note") if "excluded" in event["reason"]]


@pytest.mark.ci
@pytest.mark.parametrize("training", [{}, {"epochs": 2, "optimizer": {"name": "adam", "lr": 0.003}}])
def test_the_largest_client_is_kept(training, tmp_path):
    result = run(unequal(training=training), tmp_path)
    assert exclusions(result)[largest_client(result)] == 0


@pytest.mark.ci
def test_a_note_names_an_honest_client_that_is_often_excluded(tmp_path):
    result = run(unequal({"name": "voices", "far": 3.0}), tmp_path)
    client = largest_client(result)
    (note,) = exclusion_notes(result)
    assert not missing(note, f"client {client} in {exclusions(result)[client]} of its {ROUNDS}", "training.steps")


@pytest.mark.ci
def test_an_inflating_attacker_is_excluded_whatever_the_sample_counts_say(tmp_path):
    byzantine = {"clients": [1], "attack": {"name": "sign_flip", "scale": 100.0}}
    by_samples, equal = (
        run(unequal(byzantine=byzantine, aggregation={"weights": weights}), tmp_path / weights)
        for weights in ("samples", "equal")
    )
    assert by_samples.sha256 == equal.sha256
    assert exclusions(equal)[1] >= ROUNDS - 3
    assert not [note for note in exclusion_notes(equal) if "client 1 " in note]
