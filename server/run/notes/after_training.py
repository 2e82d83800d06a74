"""The notes on a run after its last round."""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from math import isfinite, log, sqrt
from pathlib import Path

import torch
from torch import Tensor

from fedgen.basics.notes import Topic, WarningNote, reworded, topic_of
from fedgen.basics.verdict import Verdict
from fedgen.clients.evaluate import state_of
from fedgen.contracts.method import EvalData
from fedgen.custom.bugs import raise_unless_custom
from fedgen.errors import SettingError
from fedgen.evaluation.metric_names import PERSONALISED
from fedgen.federation import Federation
from fedgen.files.atomic import Unwritable
from fedgen.files.shared.outages import Unavailable
from fedgen.files.shared.ownership import TakenOver
from fedgen.parameters import Tensors
from fedgen.server.early_stopping import Stopping
from fedgen.server.formatting import bound_name, format_count
from fedgen.server.run.notes.baseline import beats_chance, compare_with_baseline
from fedgen.server.run.notes.divergence import LOWER_RATE, describe_divergence
from fedgen.server.run.notes.input_scale import advise_standardising
from fedgen.server.run.observers import Observers
from fedgen.server.store.checkpoint import RunState, digest
from fedgen.server.store.file_names import ENVIRONMENT, STUDY
from fedgen.server.store.logs import Journal, each_event
from fedgen.server.store.per_client.client_store import Unreadable
from fedgen.server.store.run_folder import needs_script, read_object, resume_command
from fedgen.settings.gan_defaults import OPTIMIZER, STEPS, has_default_networks
from fedgen.settings.sections import TrainingSection
from fedgen.tracking.record import Metrics, RoundRecord
from fedgen.tracking.result import State

LONG = 100
"""The number of rounds after which a model or generator should have learned something."""

LITTLE = 0.2
"""The fraction of the possible gain over the baseline that a model should reach by then."""

WORSE_THAN_CHANCE = 1.5
"""The multiple of the cross-entropy of a uniform guess above which more steps would not help."""

INVALID_ON_PURPOSE = ("forged", "garbage")
"""The attacks that test admission."""


def note_end(journal: Journal, federation: Federation, record: RoundRecord, stopping: Stopping) -> None:
    """Log why the run ends with this round, if it ends early, and whether generator or model learned nothing."""
    if stopping.reason:
        journal.event("ended_early", None, reason=stopping.reason, **({"degrades": True} if stopping.gives_up else {}))
    last = record.ending is not None or record.round + 1 == federation.experiment.federation.rounds
    if last and _is_informative(federation, record):
        for event, verdict in learning_verdicts(federation, record).items():
            if verdict.fails:
                journal.event(event, record.round, reason=verdict.reason)


def learning_verdicts(federation: Federation, record: RoundRecord) -> dict[str, Verdict]:
    """Apply the tests that can degrade a run, and return the verdicts of those that apply, by their events."""
    verdicts = {
        "collapsed": _keeps_spread(federation, record),
        "not_learned": _learns_labels(federation, record),
        "hardly_learned": _learns_enough(federation, record),
    }
    return {event: verdict for event, verdict in verdicts.items() if verdict is not None}


def closing_remarks(
    federation: Federation, records: Sequence[RoundRecord], initial: Metrics | None = None
) -> list[str]:
    """Return what the message of a finished run says about its model or generator, beyond the events of `note_end`."""
    verdicts = learning_verdicts(federation, records[-1])
    degrades = _is_informative(federation, records[-1])
    questions = {"collapsed": "has collapsed", "not_learned": "has learned the labels"}
    remarks = [
        f"whether the generator {question} could not be tested: {verdicts[event].reason}"
        for event, question in questions.items()
        if event in verdicts and verdicts[event].untested
    ]
    failed = {event for event, verdict in verdicts.items() if verdict.fails}
    if "collapsed" in failed and not degrades:
        remarks.append(
            Topic.WEAK_GENERATOR.warning(
                f"the generator has collapsed, or is not trained yet: {verdicts['collapsed'].reason}"
            )
        )
    if divergence := describe_divergence(federation, records, initial):
        remark = compare_with_baseline(federation, records, divergence) if federation.method_traits.gradients else ""
        remarks.append(reworded(divergence, remark) if topic_of(remark) == Topic.NOT_LEARNED else divergence)
    elif not (degrades and "hardly_learned" in failed):
        remarks.append(compare_with_baseline(federation, records) or _warn_of_input_scale(federation, records[-1]))
    return [*filter(None, remarks)]


def broken_bound_warnings(federation: Federation, folder: Path) -> list[WarningNote]:
    """Return a warning if some rounds had more Byzantine updates than the rule is set to tolerate."""
    events = list(each_event(folder, "bound_broken"))
    if not events:
        return []
    most = max(event["byzantine"] for event in events)
    problem = f"and the rule gives no guarantee beyond {events[0]['f']}; raise {bound_name(events[0])}"
    cohort = federation.experiment.cohort_size
    if not federation.method_traits.own_server and federation.rule.minimum(most) > cohort:
        problem = f"more than the rule withstands among {cohort}; choose another rule or a larger cohort"
    text = f"{format_count(len(events), 'round')} had up to {most} Byzantine updates, {problem}"
    return [Topic.BOUND_BROKEN.warning(f"{text}, or lower byzantine.clients")]


def absent_attackers_warnings(federation: Federation, folder: Path, rounds: int) -> list[WarningNote]:
    """Return a warning if no attacker's update has reached the rule in an attacked one of these `rounds`."""
    experiment = federation.experiment
    section = experiment.byzantine
    if not section.has_attack or section.start >= experiment.federation.rounds or federation.method_traits.own_server:
        return []
    rejected = set(_logged_attacks(federation, folder, "rejected"))
    if experiment.federation.mode == "star":
        has_updates = bool(rejected) or any(each_event(folder, "admitted"))
        is_absent = has_updates and not any(_logged_attacks(federation, folder, "admitted"))
    else:  # gossip logs only rejections
        peers = range(experiment.data.clients)
        sent = (attack for round in range(rounds) for attack in _attacks(federation, round, peers))
        is_absent = bool(rejected) and rejected.issuperset(sent)
    if not is_absent or (rejected and section.attack.name in INVALID_ON_PURPOSE):
        return []
    cause = "no attacker's update reached the server in an attacked round; run more rounds, or raise byzantine.clients"
    if rejected:
        cause = (
            "all its updates were rejected before the rule; check that they are finite (events.jsonl has the reasons)"
        )
    return [Topic.DISARMED.warning(f"byzantine.attack {section.attack.name!r} had no effect, as {cause}")]


def _logged_attacks(federation: Federation, folder: Path, kind: str) -> Iterator[tuple[int, int]]:
    for event in each_event(folder, kind):
        clients = [event["client"]] if kind == "rejected" else event["clients"]
        yield from _attacks(federation, event["round"], clients)


def _attacks(federation: Federation, round: int, clients: Sequence[int]) -> list[tuple[int, int]]:
    """Return (round, client) for those of the clients that attack in this round."""
    senders = torch.tensor(clients, dtype=torch.int64)
    return [(round, client) for client in senders[federation.byzantine_among(senders, round)].tolist()]


def _is_informative(federation: Federation, record: RoundRecord) -> bool:
    """Return whether the run is long enough, and free of attacks, to blame its settings for a poor result."""
    experiment = federation.experiment
    ticks = experiment.virtual_time.training_ticks[0] if experiment.gossip.clock == "events" else 1
    return record.round + 1 >= ticks * LONG and experiment.byzantine.clients in (0, [])


def _leaves_baseline(federation: Federation, record: RoundRecord) -> Verdict | None:
    """Test whether the accuracy, or the balanced one, is a fifth of the way from that of a constant prediction to 1."""
    accuracy = record.metrics.get("accuracy")
    if accuracy is None or federation.dataset.kind != "classes" or PERSONALISED in record.metrics:
        return None

    # A constant prediction has the accuracy of the majority class, and a balanced accuracy of 1 / classes.
    # The model fails only if both scores do.
    y = federation.dataset.test_y
    majority_share = federation.dataset.baseline or 0.0
    balanced_accuracy = record.metrics.get("balanced_accuracy") or 0.0
    class_count = len(y[y >= 0].unique())
    scores = (accuracy, majority_share), (balanced_accuracy, 1 / class_count)
    for score, chance in scores:
        if not (verdict := beats_chance(y, score, chance, LITTLE * (1 - chance))).fails:
            return verdict
    name = federation.experiment.training.method.name
    return Verdict(
        "fails",
        f"{name!r} has an accuracy of {100 * accuracy:.1f} %, against {100 * majority_share:.1f} % for the majority "
        "class",
    )


def _warn_of_input_scale(federation: Federation, record: RoundRecord) -> str:
    """Return a warning if a run of any length has learned little from inputs that it should have standardised."""
    verdict = None if federation.experiment.byzantine.has_attack else _leaves_baseline(federation, record)
    if verdict is None or not verdict.fails or not (advice := advise_standardising(federation)):
        return ""
    return Topic.NOT_LEARNED.warning(f"{verdict.reason}; {advice}")


def _learns_enough(federation: Federation, record: RoundRecord) -> Verdict | None:
    """Apply `_leaves_baseline` where defaults may be the cause of a failure, and name a remedy.

    That is so in gossip, for gradient-free methods and for unevaluated personalised models.
    """
    untested = federation.method.personal and not (federation.has_local_tests or federation.method_traits.local)
    gossip = federation.experiment.merges_models
    plain = federation.method_traits.gradients and not untested and not gossip
    verdict = None if plain else _leaves_baseline(federation, record)
    if verdict is None or not verdict.fails:
        return verdict

    if advice := advise_standardising(federation):
        remedy = advice
    elif gossip:
        remedy = _advise_gossip(federation)
    elif untested:
        remedy = "its clients have personalised models; set data.client_test, such as 0.2, to evaluate them"
    elif not (record.metrics.get("loss") or 0) <= WORSE_THAN_CHANCE * log(len(federation.dataset.classes)):
        remedy = f"its loss is far above that of a guess; {LOWER_RATE}"
    else:
        remedy = (
            "it needs more steps; raise federation.rounds or training.method.samples, or change training.optimizer.lr"
        )
    return Verdict("fails", f"{verdict.reason}: {remedy}")


def _gan_remedy(federation: Federation) -> str:
    training = federation.experiment.training
    suggested = federation.method_traits.suggested
    if has_default_networks(federation.experiment.model_dump()):
        suggested = {**suggested, "optimizer": OPTIMIZER, "steps": STEPS}
    defaults = TrainingSection.model_validate(suggested)
    if all(getattr(training, key) == getattr(defaults, key) for key in suggested):
        return "train longer"
    return "leave training.optimizer, keep_optimizer and steps to the method, or train longer"


def _advise_gossip(federation: Federation) -> str:
    """Name the likely reason why peers have hardly learned, and remedies that the run does not use yet."""
    experiment = federation.experiment
    is_corrected = any(wrapper.name == "variance_correction" for wrapper in experiment.aggregation.wrappers)
    if not (experiment.gossip.seed_agreement or is_corrected):
        return (
            "peers that start from different initial models shrink each other's weights; set gossip.seed_agreement = "
            'true, or aggregation.wrappers = ["variance_correction"]'
        )
    remedies = ["more federation.rounds" if experiment.training.steps == 1 else "training.steps = 1 with more rounds"]
    if experiment.training.schedule.name == "constant":
        remedies.append('training.schedule = "cosine"')
    return f"peers may drift apart; try {', '.join(remedies)}, or another training.method or rate"


def _learns_labels(federation: Federation, record: RoundRecord) -> Verdict | None:
    """Test whether a TSTR accuracy is 3 standard deviations above the majority class, or above 50 % in every class."""
    tstr = {
        name: value
        for name, value in record.metrics.items()
        if re.fullmatch(r"tstr_\w+_accuracy", name) and value is not None and isfinite(value)
    }
    if not tstr:
        return None
    y, same = federation.dataset.test_y, federation.dataset.baseline or 0.0
    accuracy = max(value for name, value in tstr.items() if "worst" not in name)
    verdict = beats_chance(y, accuracy, same, 3 * sqrt(same * (1 - same) / len(y)))
    if not verdict.fails:
        return verdict
    if any(value > 0.5 for name, value in tstr.items() if "worst" in name):
        return Verdict("holds")
    if not getattr(federation.learner.model.skeleton, "conditional", True):
        return Verdict("untested", "its objective is unconditional")
    return Verdict(
        "fails",
        f"classifiers trained on its samples are correct for {100 * accuracy:.1f} % of real ones, no better than the "
        f"majority-class baseline; {_gan_remedy(federation)}",
    )


def _keeps_spread(federation: Federation, record: RoundRecord) -> Verdict | None:
    """Test whether the samples of a GAN vary within their classes, which needs no labels."""
    if not federation.alternates or "finite" not in record.metrics:
        return None
    from fedgen.judging.copying_and_collapse import COLLAPSED  # which only runs of generators need

    spread = record.metrics.get("spread")
    if spread is None or not isfinite(spread):
        return Verdict("untested", "no class has two finite generated samples and two distinct real ones")
    if spread >= COLLAPSED:
        return Verdict("holds")
    return Verdict(
        "fails", f"its samples have {100 * spread:.1f} % of the spread of real ones; {_gan_remedy(federation)}"
    )


def notes_after(federation: Federation, state: Tensors, members: Tensor) -> Sequence[str]:
    """Return the method's notes on the last state, if the samples for that are here.

    For GANs in gossip, they are those of the first of the `members` with any, as an export has the generators of all.
    """
    evaluator = federation.method.state_evaluator()
    if evaluator is None or federation.evaluator_client_state:
        return ()
    data = federation.dataset
    eval_data = EvalData(*federation.real, data.test_x[:], data.test_y)
    if federation.experiment.federation.mode != "gossip":
        return evaluator.notes(state, eval_data)
    if not federation.alternates:  # the peers have fitted one generator together
        return evaluator.notes(state_of(federation, state, 0), eval_data)
    for peer in members.tolist():
        if notes := evaluator.notes(state_of(federation, state, peer), eval_data):
            return [reworded(note, f"peer {peer}: {note}") for note in notes]
    return ()


def how_to_resume(folder: Path, state: State, reason: str) -> str:
    if os.path.exists(folder.parent.parent / STUDY):  # the study says how to continue all its runs
        return "" if state == "stopped" else reason
    command = f"`{resume_command(folder)}` continues"
    if state == "stopped":
        return f"{command} this run"
    own_code = ""
    with suppress(SettingError, Unavailable):  # the advice can do without it
        if read_object(folder / ENVIRONMENT).get("code") and not needs_script(folder):
            own_code = " (with --accept-code, if your code changes)"
    return f"{reason}; {command} once this is fixed{own_code}"


def try_report(folder: Path, records: Sequence[RoundRecord], observers: Observers) -> Path | None:
    """Write the report and return its path. A drawing error becomes a note, as it must not fail the run."""
    from fedgen.server.report.page import write_report

    try:
        return write_report(folder, known_records=records)
    except Unwritable, Unavailable, TakenOver:
        raise
    except Exception as error:
        raise_unless_custom()
        observers.note(
            Topic.REPORTING.warning(f"the report could not be written ({error}); try `fedgen report {folder}`")
        )
        return None


def client_sha256(run_state: RunState, state: State) -> str | None:
    """Hash the client state; None if there is none, or if it is damaged and the run has failed."""
    try:
        kept = run_state.clients.pieces()
        return digest(kept) if kept else None
    except Unreadable, Unavailable:
        if state != "failed":
            raise
        return None
