"""Compression and privacy mechanisms treat each part of a reply by its kind and unit."""

import pytest
import torch

from fedgen.basics.notes import WarningNote
from fedgen.clients.client_failures import train_survivors
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.server.store import checkpoint

MLP = {"name": "mlp", "hidden": [8], "norm": "layer"}


def central(clip, multiplier=0.0):
    return {"release": {"name": "central", "clip": clip, "multiplier": multiplier}, "noise": "repeatable"}


def first_update(experiment):
    federation = Federation(experiment)
    broadcast = federation.method.broadcast(federation.method.initial_state(0), 0)
    block = federation.block(torch.arange(4), broadcast.start, {}, 0)
    return train_survivors(federation, broadcast, block)[0], federation


def final_state(result):
    return checkpoint.load_newest(result.folder)[0].state


@pytest.mark.parametrize("work", [{"steps": 3}, {"steps": None, "epochs": 2}])
def test_scaffolds_control_takes_as_much_of_the_clip_as_the_update(work, tiny):
    sent, _ = first_update(tiny(training={"method": "scaffold", **work}, privacy=central(clip=0.01)))
    update, control = sent.rows.chunk(2, dim=1)
    torch.testing.assert_close(control, -update)
    torch.testing.assert_close(sent.rows.norm(dim=1), torch.full((4,), 0.01))


@pytest.mark.ci
@pytest.mark.parametrize("work", [{"steps": 3}, {"steps": None, "epochs": 2}])
def test_scaffold_is_unchanged_by_a_mechanism_that_neither_clips_nor_adds_noise(work, tiny, run_in):
    tables = {"training": {"method": "scaffold", **work}, "federation": {"rounds": 3, "cohort": 12}}
    private = run_in(tiny(**tables, privacy=central(clip=1e3)), "private")
    torch.testing.assert_close(final_state(private)["model"], final_state(run_in(tiny(**tables)))["model"])


@pytest.mark.parametrize("method", ["fedrep", "fedbn"])
def test_local_layers_are_not_sent_and_take_no_share_of_the_clip(method, tiny):
    tables = {"model": MLP, "training": {"method": method}}
    plain, federation = first_update(tiny(**tables))
    size = federation.method.layout.size
    shared = plain.rows[:, :size]
    sent, _ = first_update(tiny(**tables, privacy=central(clip=1.001 * float(shared.norm(dim=1).max()))))
    assert torch.equal(sent.rows[:, :size], shared)
    assert not sent.rows[:, size:].any()


@pytest.mark.ci
@pytest.mark.parametrize("privacy", [{"epsilon": 8.0}, {"release": "local"}, {"release": "central"}])
def test_the_private_global_model_keeps_its_initial_local_layers(privacy, tiny, run_in):
    experiment = tiny(model=MLP, training={"method": "fedrep"}, privacy={**privacy, "noise": "repeatable"})
    method = Federation(experiment).method
    is_unchanged = final_state(run_in(experiment))["model"] == method.initial_state(0)["model"]
    assert torch.equal(is_unchanged.nonzero().flatten(), method.own_columns)
    assert any("data.client_test" in note for note in notes(Federation(experiment)) if isinstance(note, WarningNote))


@pytest.mark.ci
def test_sample_level_privacy_clips_and_noises_the_local_head(tiny):
    def head_change(**privacy):
        privacy |= {"unit": "sample", "noise": "repeatable"}
        sent, federation = first_update(tiny(model=MLP, training={"method": "fedrep"}, privacy=privacy))
        return sent.rows[:, federation.method.layout.size :].norm()

    clipped = head_change(epsilon=8.0, clip=1e-3)
    assert 0 < clipped < 0.01
    assert head_change(epsilon=0.5, clip=1e-3) > 2 * clipped


@pytest.mark.release
@pytest.mark.parametrize(("compression", "cohort"), [("qsgd", 12), ("top_k", 3)])
def test_compressed_scaffold_learns_as_well_as_fedavg(compression, cohort, tiny, run_in):
    def accuracy(method):
        training = {"method": method, "compression": compression, "steps": 4}
        federation = {"rounds": 60, "cohort": cohort, "evaluate_every": 60}
        return run_in(tiny(training=training, federation=federation), method).metrics["accuracy"]

    assert accuracy("scaffold") > accuracy("sgd") - 0.03
