"""Compares the trials of the driver and of another process, and explains a difference.

A difference beyond rounding and measured randomness ends the run. Unlike machines may draw other random numbers, so a
difference between them only warns, unless the update's size differs more than fourfold, or the loss by over 30 %.
"""

import json
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from importlib import import_module

import numpy as np

from fedgen import registry
from fedgen.basics.arrays import Array
from fedgen.basics.notes import Note, Topic, WarningNote, reworded
from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.tracebacks import place_of
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.machine.device import GpuLost, OutOfMemory, free_unused_models, gpu_errors, gpus
from fedgen.machine.process import restoring_torch_settings
from fedgen.server.formatting import join_words
from fedgen.server.pools.pool import BlockFailure, Interrupt
from fedgen.server.pools.project.usage import custom_names, reach_of
from fedgen.server.pools.verification.isolation import CONNECTS, GivenUp, run_isolated
from fedgen.server.pools.verification.trial import TrialRequest, TrialResult, compute_trial
from fedgen.settings.experiment import Experiment, with_values

REPEATS = 8
"""The number of trials on each side that measure their randomness, if the first two differ."""

TOLERANCE, TOLERANCE_BETWEEN_MACHINES = 1e-3, 5e-2
"""The relative difference that is put down to rounding."""

BEYOND_CHANCE = {"loss": 1.3, "update": 4.0, "size of the update": 4.0, "gradient": 4.0}
"""The ratio of two sizes that other random draws do not explain. Custom code may draw from seeds of its own."""

TIMEOUT_S = 120.0

UNVERIFIED = "it was not verified that other processes compute your experiment"

OF_MACHINE = (ImportError, OSError, MemoryError, OutOfMemory, GpuLost)
"""Errors from which the run itself can recover, for example on another node."""

Trial = Callable[[TrialRequest], TrialResult]


class WorkerDiffers(FedgenError):
    """Another process computes another experiment than the driver."""


def code_to_verify(experiment: Experiment) -> str:
    """Identify the custom code that a trial runs. Return "" if there is none, or if it must not be tried."""
    is_flower_app = registry.declared_class("method", experiment.training.method.name).traits.own_data
    if not experiment.runtime.verify or experiment.runtime.sites or is_flower_app:
        return ""
    names = custom_names(experiment.model_dump(include={"data", "model", "training", "byzantine"}))
    return json.dumps(names) if names else ""


def try_here(source: Federation | Experiment, request: TrialRequest, interrupt: Interrupt | None = None) -> TrialResult:
    """Compute a trial in isolation, with a given federation or a new one. This is also the task of a worker."""
    experiment = source.experiment if isinstance(source, Federation) else source
    if experiment.training.on_gpu and not gpus():
        return TrialResult(given_up="this machine has no GPU")
    if experiment.training.fit:
        import_module("torch._dynamo")  # torch's optimisers do, which would take seconds in every fork

    def work() -> TrialResult:
        with restoring_torch_settings(), gpu_errors():
            return compute_trial(_on_training_device(source), request)

    timeout_s = min(TIMEOUT_S * request.repeats, experiment.runtime.block_timeout_s / 2)
    try:
        return run_isolated(work, reach_of([experiment]), timeout_s, interrupt or Interrupt())
    except GivenUp as reason:
        return TrialResult(given_up=str(reason))
    except Exception as error:
        raise_if_bug()
        if interrupt is not None:
            interrupt.check()
        # The error's message might quote the data.
        description = " at ".join(filter(None, [type(error).__name__, place_of(error)]))
        if isinstance(error, OF_MACHINE) or isinstance(error.__cause__, OF_MACHINE):
            return TrialResult(given_up=f"the trial raised {description}")
        return TrialResult(error=description)
    finally:
        if experiment.training.on_gpu:
            free_unused_models()


def _on_training_device(source: Federation | Experiment) -> Federation:
    one_thread = {"threads": 1}  # a fork has no others
    if isinstance(source, Experiment):
        return Federation(with_values(source, training=one_thread), on_host=False)
    if not source.only_workers_have_gpus:
        return source
    experiment = with_values(source.experiment, training=one_thread)
    federation = Federation(experiment, source.data, source.client_split, probe=source.probe, on_host=False)
    vars(federation)["synthetic"] = source.synthetic
    return federation


def trial_on_worker(map_items: Callable[..., Iterable[TrialResult | BlockFailure]]) -> Trial:
    """Return the trial on one worker of a pool, given its `map`."""

    def trial(request: TrialRequest) -> TrialResult:
        (result,) = map_items(try_here, [None], request)
        return TrialResult(given_up="the worker gave no answer") if isinstance(result, BlockFailure) else result

    return trial


class Verification:
    """Computes the driver's trial at once, while no worker occupies its GPU, and compares it with another's later."""

    def __init__(self, source: Federation | Experiment, interrupt: Interrupt) -> None:
        self._try_here = partial(try_here, source, interrupt=interrupt)
        self._first = self._try_here(TrialRequest())

    def compare(self, try_there: Trial, project: ProjectSnapshot) -> str:
        """Return "" if both agree, or a note on what could not be compared. Raises WorkerDiffers."""
        verdict = self._judge(try_there, project)
        if self._first.omitted and not verdict.startswith(UNVERIFIED):
            omission = f"not compared between your program and a worker: {join_words(self._first.omitted)}"
            verdict = reworded(verdict, "; ".join(filter(None, [verdict, omission])))
        return verdict if isinstance(verdict, WarningNote) else Note(verdict, Topic.COMMON)

    def _judge(self, try_there: Trial, project: ProjectSnapshot) -> str:
        # 1. One trial on each side settles the usual case, in which they agree. A result without repeats has no
        # measures, as its trial failed or was given up.
        here = self._first
        if not here.repeats:
            return _describe_unverified(here)
        there = try_there(TrialRequest(here.start))
        if there.given_up:
            return _describe_unverified(there)
        if not there.error and not find_differences(here, there):
            return ""

        # 2. Repeat the trials to measure their randomness. Unlike machines may draw other numbers from one seed, so the
        # seed then varies too.
        request = TrialRequest(here.start, REPEATS, varies_seed=here.machine != there.machine)
        first_error = there.error
        here, there = self._try_here(request), try_there(request)
        # An error counts as a difference only if the worker raises it twice and the driver does not fail.
        if here.repeats and first_error and there.error == first_error:
            raise _refusal(f"it raises {there.error}", project)
        for result in (here, there):
            if not result.repeats:
                return _describe_unverified(result)

        # 3. Judge the differences that rounding and this randomness do not explain.
        differences = find_differences(here, there)
        if "seed" in differences and "loss" not in differences:  # the loss is measured before `fit`
            return f"{UNVERIFIED}: your code seeds torch differently in each process"
        if differences and here.machine != there.machine and _may_be_chance(here, there, differences):
            return Topic.PROJECT.warning(
                f"a worker's {differences[0]} differs from your program's, perhaps only as its machine draws other "
                'random numbers; if the results look wrong, compare them with runtime.backend = "serial"'
            )
        if differences:
            raise _refusal(f"its {differences[0]} differs", project)
        return "a worker agrees with your program only up to rounding or unseeded randomness, so the hash may differ"


def _may_be_chance(here: TrialResult, there: TrialResult, differences: Sequence[str]) -> bool:
    for name in BEYOND_CHANCE.keys() & differences:
        sizes = [np.mean([np.linalg.norm(measures[name]) for measures in side.repeats]) for side in (here, there)]
        if max(sizes) > BEYOND_CHANCE[name] * min(sizes):
            return False
    return True


def _describe_unverified(result: TrialResult) -> str:
    reason = result.given_up or f"the trial raised {result.error}"
    remedy = 'if a result looks wrong, compare it with that of a single run with runtime.backend = "serial"'
    if reason.endswith(CONNECTS):
        remedy = "to allow the check, load local files, as by from_pretrained(..., local_files_only=True)"
    return f"{UNVERIFIED}, as {reason}; {remedy}"


def _refusal(symptom: str, project: ProjectSnapshot) -> WorkerDiffers:
    suspects = "".join(f"\n- {suspect}." for suspect in project.suspects())
    return WorkerDiffers(
        f"a worker computes another experiment than your program: on the same batches, {symptom}. The suspects are:"
        f"{suspects}\n- the state of an installed package, such as gin's bindings, absl's flags or a patch, does not "
        "travel; set it in a module that your training code imports (workers get your command line).\n"
        'A single run with runtime.backend = "serial" needs no workers. If the difference is intended, set '
        "runtime.verify = false"
    )


def find_differences(here: TrialResult, there: TrialResult) -> list[str]:
    """Name the measures that differ by more than rounding and their spread over the repeats explain."""
    is_same_machine = here.machine == there.machine
    tolerance = TOLERANCE if is_same_machine else TOLERANCE_BETWEEN_MACHINES
    differences = []
    for name in here.repeats[0]:
        is_everywhere = all(name in measures for measures in (*here.repeats, *there.repeats))
        may_jump = name.startswith("metric") and not is_same_machine  # rounding can flip a prediction
        if is_everywhere and not may_jump:
            sides = [np.stack([measures[name] for measures in side.repeats]) for side in (here, there)]
            if _are_apart(sides, tolerance):
                differences.append(name)
    return differences


def _are_apart(sides: Sequence[Array], tolerance: float) -> bool:
    """Compare two samples [repeats, k]: |mean_a - mean_b| > tolerance * max |mean| + 2 * max |row - its mean|."""
    first, second = (side.mean(0) for side in sides)
    spread = max(np.linalg.norm(side - side.mean(0), axis=1).max() for side in sides)
    size = np.linalg.norm([first, second], axis=1).max()
    return bool(np.linalg.norm(first - second) > tolerance * size + 2 * spread)
