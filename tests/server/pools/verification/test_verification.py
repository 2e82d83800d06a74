"""The comparison of a few batches finds another experiment, accepts the same one, and leaves no trace."""

import importlib
import json
import logging
import re
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import forked
import numpy as np
import pytest
import torch
from isolated_cluster import write_files

from fedgen.basics.notes import WarningNote
from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.federation import Federation
from fedgen.server.pools.pool import Interrupt
from fedgen.server.pools.verification.comparison import (
    Verification,
    WorkerDiffers,
    code_to_verify,
    find_differences,
    try_here,
)
from fedgen.server.pools.verification.trial import TrialRequest, TrialResult

MODULE = """
import copy, logging, socket, numpy, torch
from torch import nn

SCALE, DRAWS, CALLS, LOSSES, LOG = 1.0, 0, 0, [], None
GENERATOR, TOTAL = numpy.random.default_rng(0), torch.zeros(1)

def net():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.BatchNorm1d(16), nn.Dropout(), nn.Linear(16, 10))

def loss(model, batch):
    torch.rand(DRAWS)
    return SCALE * nn.functional.cross_entropy(model(batch[0]), batch[1])

def fit(model, loader, context, noise=0):
    optimizer = context.optimizer(model)
    for batch in loader:
        optimizer.zero_grad()
        (loss(model, batch) * (1 + noise * numpy.random.default_rng().random())).backward()
        optimizer.step()

def unseeded(model, loader, context):
    fit(model, loader, context, noise=0.5)

def counts_first(model, loader, context):
    sum(len(y) for _, y in loader)
    fit(model, loader, context)

def own_loader(model, loader, context):
    fit(model, torch.utils.data.DataLoader(loader.dataset, 8), context)
    torch.save(model, "model.pt")

def listed(model, loader, context):
    fit(model, list(loader), context)
    torch.save(model, "model.pt")

def trains_a_copy(model, loader, context):
    local = copy.deepcopy(model)
    for _ in range(3):
        fit(local, torch.utils.data.DataLoader(loader.dataset, 8), context)
    model.load_state_dict(local.state_dict())

def adds_noise(model, loader, context):
    fit(model, loader, context)
    for parameter in model.parameters(): parameter.data += torch.randn_like(parameter)

def idle(model, loader, context): pass

def seeded(model, loader, context):
    torch.manual_seed(1)
    fit(model, loader, context)

def evaluate(model, loader, context): return {"accuracy": 1.0}

def logs(model, loader, context):
    logging.basicConfig(level=logging.CRITICAL)
    logging.getLogger("verified").addHandler(logging.StreamHandler())
    fit(model, loader, context)

def stateful(model, loader, context):
    global CALLS
    CALLS += 1
    LOSSES.append(GENERATOR.random())
    TOTAL.add_(1)
    print("a value of the data", file=LOG, flush=True)
    fit(model, loader, context)
    torch.save(model, "model.pt")

def saves(model, loader, context): torch.save(model, "model.pt")
def writes(model, loader, context): open("model.pt", "w")
def connects(model, loader, context):
    with socket.socket(socket.AF_UNIX) as link: link.connect("model.pt")
"""


@pytest.fixture
def mine(user_module, tmp_path, monkeypatch):
    user_module("verified", MODULE)
    monkeypatch.chdir(tmp_path)
    return importlib.import_module("verified")


@pytest.fixture(params=["fork", "in process"])
def isolation(request, monkeypatch):
    if request.param == "in process":
        monkeypatch.setattr("fedgen.server.pools.verification.isolation.why_no_fork", lambda **_: "a GPU")


@pytest.fixture
def build(mine, tiny):
    def federation(name, **others):
        training = {"compute_loss" if name == "loss" else "fit": f"verified:{name}", "steps": 5, **others}
        return Federation(tiny(model={"name": "verified:net"}, training=training))

    return federation


def compare(federation, mine, machine="", **variables):
    def try_there(request):
        with patch.dict(vars(mine), variables):
            result = try_here(federation, request)
        return replace(result, machine=machine or result.machine)

    return Verification(federation, Interrupt()).compare(try_there, ProjectSnapshot(unused=("patches",)))


@pytest.mark.release
@pytest.mark.parametrize("name", ["loss", "fit", "counts_first", "own_loader", "listed", "trains_a_copy"])
def test_only_another_computation_is_refused(build, mine, name):
    assert compare(build(name), mine) == ""
    with pytest.raises(WorkerDiffers, match=r"(?s)patches.*runtime\.send.*runtime\.verify") as error:
        compare(build(name), mine, SCALE=1.1)
    assert not any(map(str.isdigit, str(error.value)))


@pytest.mark.parametrize(
    ("machine", "spread", "difference", "differs"),
    [
        ("same", 0, 0.0009, False),
        ("same", 0, 0.0011, True),
        ("other", 0, 0.045, False),
        ("other", 0, 0.055, True),
        ("same", 0.1, 0.19, False),
        ("same", 0.1, 0.21, True),
    ],
)
def test_a_difference_counts_from_the_tolerance_and_twice_the_spread(machine, spread, difference, differs):
    def trial(mean, machine):
        return TrialResult([{"loss": np.array([100 * (mean + shift)])} for shift in (-spread, spread)], machine)

    assert find_differences(trial(1, "same"), trial(1 - difference, machine)) == (["loss"] if differs else [])


@pytest.mark.ci
def test_a_loss_that_differs_by_half_a_percent_is_refused_but_one_that_differs_by_rounding_is_not(build, mine):
    assert compare(build("loss"), mine, SCALE=1.0005) == ""
    with pytest.raises(WorkerDiffers, match="its loss differs"):
        compare(build("loss"), mine, SCALE=1.005)


@pytest.mark.release
def test_an_error_only_on_the_worker_is_named_with_its_line(build, mine):
    with pytest.raises(WorkerDiffers, match=r"TypeError at verified\.py:"):
        compare(build("fit"), mine, SCALE=None)


@pytest.mark.release
@pytest.mark.parametrize(("name", "machine"), [("unseeded", ""), ("fit", "other"), ("loss", "other")])
def test_other_random_numbers_are_accepted_but_hide_no_large_difference(build, mine, name, machine):
    attempt = partial(compare, build(name), mine, machine, DRAWS=len(machine))
    assert "randomness" in attempt()
    with pytest.raises(WorkerDiffers):
        attempt(SCALE=0.01)


@pytest.mark.release
def test_the_trial_says_what_it_could_not_compare(build, mine):
    assert re.match("not compared.*training.evaluate", compare(build("fit", evaluate="verified:evaluate"), mine))
    assert re.match(r"not compared.*training.fit from verified.py:\d", compare(build("adds_noise"), mine))
    assert re.match("not compared.*the training", compare(build("idle"), mine))


@pytest.mark.release
def test_on_another_machine_the_draws_from_a_seed_of_the_users_only_warn(build, mine):
    assert isinstance(compare(build("seeded"), mine, "other", DRAWS=5), WarningNote)
    for machine, variables in (("", {"DRAWS": 5}), ("other", {"SCALE": 0.01})):
        with pytest.raises(WorkerDiffers):
            compare(build("seeded"), mine, machine, **variables)


@pytest.mark.ci
def test_logging_works_after_a_trial_as_before(build, isolation, monkeypatch):
    federation = build("logs")
    monkeypatch.setattr(logging.root, "handlers", [])
    assert try_here(federation, TrialRequest()).repeats
    assert logging.root.handlers == logging.getLogger("verified").handlers == []
    assert logging.root.isEnabledFor(logging.WARNING)


@pytest.mark.ci
def test_a_trial_changes_nothing(build, mine, isolation, tmp_path):
    federation = build("stateful")
    states = mine.GENERATOR.bit_generator.state, torch.get_rng_state().tolist()
    assert try_here(federation, TrialRequest()).repeats[0]["update"].any()
    assert (mine.CALLS, mine.LOSSES, mine.TOTAL.item()) == (0, [], 0)
    assert states == (mine.GENERATOR.bit_generator.state, torch.get_rng_state().tolist())
    with open("train.log", "w") as mine.LOG:
        try_here(federation, TrialRequest())
    assert (tmp_path / "train.log").read_text() == ""
    assert not (tmp_path / "model.pt").exists()
    mine.LOG = None
    mine.TOTAL.share_memory_()
    assert "shared memory" in try_here(federation, TrialRequest()).given_up


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize(("name", "effect"), [("saves", "file"), ("writes", "file"), ("connects", "connection")])
def test_a_trial_is_given_up_before_an_effect(build, mine, isolation, name, effect, tmp_path):
    (tmp_path / "model.pt").write_text("kept")
    note = compare(build(name), mine)
    assert all(fact in note for fact in ("not verified", "verified.py:", effect))
    assert (tmp_path / "model.pt").read_text() == "kept"


def test_there_is_no_trial_without_custom_code_at_sites_or_against_the_setting(mine, tiny):
    custom = partial(tiny, model={"name": "verified:net"})
    assert code_to_verify(custom())
    assert not any(map(code_to_verify, [tiny(), custom(runtime={"verify": False}), custom(runtime={"sites": "s"})]))


SHARING = """
import os, pathlib
from fedgen.server.pools.pool import Interrupt
from fedgen.server.pools.verification.verdicts import VERDICT_FOLDER, verify_once
VERDICT_FOLDER.set(pathlib.Path.cwd())
reading, writing = os.pipe()

def refuse():
    raise ValueError

def second_run():
    is_shared = verify_once("code", refuse, Interrupt(), on_wait=lambda: os.write(writing, b".")) == "first"
    os._exit(not is_shared)

def first_run():
    os.fork() or second_run()
    os.read(reading, 1)
    return "first"

try:
    verify_once("code", refuse, Interrupt())
except ValueError:
    print(verify_once("code", first_run, Interrupt()), os.wait()[1], verify_once("other", lambda: "own", Interrupt()))
"""


@pytest.mark.ci
def test_a_run_of_a_study_waits_for_the_verdict_on_the_same_code_and_a_refusal_is_not_shared(tmp_path):
    assert forked.python(SHARING, tmp_path).stdout.split() == ["first", "0", "own"]


PATCHED = """
import fedgen, fedgen.errors, patches, verified
experiment = fedgen.Experiment(
    data={"clients": 2}, training={"fit": verified.fit, "block": 1, "steps": 2, "threads": 2},
    federation={"rounds": 1, "cohort": 1.0}, tracking={"report": False},
)
def outcome(folder, **runtime):
    try:
        return %s
    except fedgen.errors.FedgenError as error:
        return str(error)
print(json.dumps([outcome("a"), outcome("b", send=["patches"]), fedgen.run(experiment, "serial").sha256]))
"""
CALLS = {
    "run": "fedgen.run(experiment.replace(runtime={'backend': 'processes', 'workers': 1, **runtime}), folder).sha256",
    "sweep": "fedgen.Result.open(fedgen.sweep(experiment.replace(runtime=runtime), out=folder).runs[0].folder).sha256",
}


@pytest.mark.release
@pytest.mark.parametrize("call", CALLS)
def test_a_spawned_process_without_a_patch_is_refused_and_the_remedy_works(call, tmp_path):
    patches = "import functools, torch.nn.functional as F\n"
    patches += "F.cross_entropy = functools.partial(F.cross_entropy, label_smoothing=0.3)"
    write_files(tmp_path, {"verified.py": MODULE, "patches.py": patches})
    ended = forked.python(PATCHED % CALLS[call], tmp_path)
    assert ended.returncode == 0, ended.stderr
    refusal, with_remedy, serial = json.loads(ended.stdout)
    assert "do not import patches" in refusal
    assert with_remedy == serial
