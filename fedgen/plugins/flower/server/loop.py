"""The loop of a whole Flower app: its ServerApp runs the rounds, which are recorded from its messages.

Workers start before the ServerApp is imported, so that forks inherit nothing from it. The federation's data set and
model are placeholders.
"""

import hashlib
import sys
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from time import perf_counter
from typing import Any, cast

import numpy as np
import torch
from flwr.app import Array, Context, Message, RecordDict

from fedgen.basics.notes import Topic
from fedgen.contracts import Broadcast
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError, SettingError
from fedgen.federation import Federation
from fedgen.machine.random_generator import seed_global_generators
from fedgen.parameters import Tensors
from fedgen.plugins.flower import private
from fedgen.plugins.flower.client_app_method import FlowerApp
from fedgen.plugins.flower.messages import WEIGHTS, arrays_of, decode_array, metrics_of, payload_bytes
from fedgen.plugins.flower.server.folder import nodes_note
from fedgen.plugins.flower.server.grid import Deliver, SimulatedGrid, error_reply, start_workers
from fedgen.plugins.flower.server.outputs import ServerOutputs
from fedgen.plugins.flower.server.screening import Screened, Screening
from fedgen.plugins.flower.server.series import Key, MetricSeries
from fedgen.server.formatting import format_count, round_name
from fedgen.server.rounds.end_of_round import RoundResult, finish_round
from fedgen.server.rounds.exchange.rule_events import log_resampled_attackers
from fedgen.server.rounds.gossip.peers import build_accounting_inbox
from fedgen.server.rounds.loop import Control, Stopwatch
from fedgen.server.rounds.metrics.undefined_metrics import note_not_finite
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.star.loop import StarLoop
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.tensor_file import save_tensors
from fedgen.settings.conflicts import check_situation
from fedgen.tracking.record import Metrics, Traffic

REPLIES = "sha256 of the replies"
"""The entry of the state that covers the replies if the final arrays are unknown."""


class AppLoop(StarLoop):
    """Runs a ServerApp. The state of the run is the app's global arrays by name."""

    resumable = False

    def check(self, federation: Federation) -> None:
        super().check(federation)
        method = cast(FlowerApp, federation.method)
        check_situation(federation.experiment, masked_replies=private.masks_replies(method.load_client()))
        if method.server_app.partition(":")[0] in sys.modules:  # else it is imported after the workers have started
            method.load_server()

    def dry_run(self, federation: Federation) -> Sequence[str]:
        cast(FlowerApp, federation.method).load_server()
        return [nodes_note(federation.run_info.clients)]

    def initial_state(self, federation: Federation) -> Tensors:
        return {}

    initial_handles = initial_state

    def write_model(self, path: Path, federation: Federation, run_state: RunState, metadata: dict[str, str]) -> None:
        if arrays := {name: value for name, value in run_state.state.items() if name != REPLIES}:
            save_tensors(path, arrays, metadata)

    def run(self, session: Session, control: Control) -> None:
        method = cast(FlowerApp, session.federation.method)
        control.note(nodes_note(session.federation.run_info.clients))
        start_workers(session)
        try:
            self._run_server(session, control, method)
        except SettingError as error:  # a stress test must not take this failure for the work of an attack
            session.journal.event("refused", reason=str(error))
            raise

    def _run_server(self, session: Session, control: Control, method: FlowerApp) -> None:
        server = method.start_server()
        with private.observing() as created:
            context = Context(0, private.SERVER_NODE, {}, RecordDict(), dict(method.config))
            recorder = RoundRecorder(session, control, ServerOutputs(created, context))
            grid = SimulatedGrid(session, recorder.exchange)
            context.run_id = grid.run.run_id
            private.enter_run(context.run_id)
            seed_global_generators(session.federation.streams.seed_for("server app"))
            try:
                server(grid, context)
            except FedgenError:
                raise
            except (Exception, SystemExit) as error:
                raise_if_bug()
                recorder.raise_failure()
                if not isinstance(error, SystemExit) or error.code:
                    raise FedgenError(f"the ServerApp failed: {format_exception(error)}{recorder.hint}") from error
            grid.pull_messages([])  # delivers those whose replies nobody has asked for
            recorder.finish()


@dataclass
class AppRound:
    """The messages and replies of the current round.

    Attributes:
        groups: Message type -> the group of its last batch.
        asked: (message type, client) of every message.
        trained, answered, failed: The clients that replied to a training message, to any, or with an error.
        reports: (source, metric) -> client -> (value, weight) of its last reply.
    """

    began: float = field(default_factory=perf_counter)
    groups: dict[str, str] = field(default_factory=dict)
    asked: set[tuple[str, int]] = field(default_factory=set)
    trained: set[int] = field(default_factory=set)
    answered: set[int] = field(default_factory=set)
    failed: set[int] = field(default_factory=set)
    reports: dict[Key, dict[int, tuple[float, float]]] = field(default_factory=lambda: defaultdict(dict))
    traffic: Counter[str] = field(default_factory=Counter)
    seconds: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    screened: Screened = field(default_factory=Screened)

    def ends_before(self, kind: str, group: str) -> bool:
        """Return whether a batch begins the next round: it repeats the training, or any type if there is none."""
        repeats = kind in self.groups and (not group or group != self.groups[kind])
        return repeats and (_is_training(kind) or not any(map(_is_training, self.groups)))


def _is_training(kind: str) -> bool:
    return kind.partition(".")[0] == "train"


class RoundRecorder:
    """Screens the replies to a ServerApp, and commits a round when the next one begins."""

    def __init__(self, session: Session, control: Control, outputs: ServerOutputs) -> None:
        self._session, self._control, self._outputs = session, control, outputs
        self._screening = Screening(session, outputs)
        self._round = AppRound()
        self._sent: Mapping[str, Array] = {}
        self._digest = 0
        self._series = MetricSeries(control.note)
        self._is_aggregated: dict[Key, bool] = {}
        self._coverage = ""
        self._failure: FedgenError | None = None
        self._has_evaluated = self._has_answer = False

    def exchange(self, batch: list[Message], deliver: Deliver) -> list[Message]:
        """Deliver a batch, and return the replies that the ServerApp receives, with errors for rejected ones."""
        self.raise_failure()
        try:
            return self._exchange(batch, deliver)
        except FedgenError as error:
            self._failure = error
            raise

    @property
    def hint(self) -> str:
        """A suffix for the ServerApp's error if replies of the current round were withheld."""
        screened = self._round.screened
        reason = screened.skipped or next(iter(screened.rejected.values()), "")
        return reason and f"; it had received errors for withheld replies ({reason}), so it must check has_error()"

    def raise_failure(self) -> None:
        """Raise the error that has ended the run again, as the ServerApp may have caught it."""
        if self._failure is not None:
            raise self._failure

    def _exchange(self, batch: list[Message], deliver: Deliver) -> list[Message]:
        kind = batch[0].metadata.message_type
        group = batch[0].metadata.group_id
        is_training = _is_training(kind)
        clients = [message.metadata.dst_node_id - private.FIRST_NODE for message in batch]
        arrays = arrays_of(batch[0].content)
        self._sent = arrays or self._sent

        # 1. The ServerApp does not announce its rounds, so a batch must show that the last one has ended. Without a
        # group, asking a client again shows it, and single messages with equal arrays count as one group.
        is_repeat = not group and (kind, clients[0]) in self._round.asked
        if not group and len(batch) == 1 and not self._outputs.has_strategy:  # a loop that sends a round one by one
            group = str(hash(tuple(array.data for array in arrays.values())))
        if self._round.ends_before(kind, "" if is_repeat else group):
            self._screening.see_model(arrays)
            self._commit()
            self._note_coverage(is_final=False)

        # 2. The clients answer.
        self._outputs.note_initial_arrays()
        current = self._round
        began = perf_counter()
        one_by_one = len(batch) == 1 and kind in current.groups
        current.groups[kind] = group
        current.asked.update((kind, client) for client in clients)
        replies = dict(zip(clients, deliver(batch), strict=True))
        current.seconds["train" if is_training else "evaluate"] += perf_counter() - began
        current.traffic["down"] += sum(map(payload_bytes, batch))
        current.traffic["up"] += sum(map(payload_bytes, replies.values()))
        self._note_failures(replies)

        # 3. The attack, admission and the rule act on training replies, which they rewrite in place.
        screened = Screened()
        if is_training:
            pairs = zip(batch, replies.values(), strict=True)
            answered = [(message, reply) for message, reply in pairs if reply.has_content()]
            screened = self._screening.screen(answered, one_by_one)
            current.screened.add(screened)
        else:
            self._screening.see_other_replies(kind, replies.values())

        # 4. The ServerApp gets an error for each rejected reply, and for all replies if the aggregation is skipped.
        for message, (client, reply) in zip(batch, replies.items(), strict=True):
            if reply.has_error():
                continue
            current.answered.add(client)
            if is_training:
                current.trained.add(client)
            if reason := screened.rejected.get(client, screened.skipped):
                replies[client] = error_reply(message, f"fedgen has withheld the reply: {reason}")
            else:
                source = "train" if is_training else kind.removesuffix(".default")
                self._measure(client, reply.content, source)
        return list(replies.values())

    def _note_failures(self, replies: Mapping[int, Message]) -> None:
        """Log the errors. Raises FedgenError if the first messages fail on all of several clients."""
        round = self._session.run_state.round
        failed = {client: reply.error.reason for client, reply in replies.items() if reply.has_error()}
        for client, reason in failed.items():
            self._session.journal.event("failed", round, client=client, reason=reason)
        self._round.failed |= failed.keys()
        self._has_answer |= len(failed) < len(replies)
        if len(failed) > 1 and not self._has_answer:
            client = min(failed)
            raise FedgenError(
                f"{round_name(round)}: all {len(failed)} clients failed; client {client}: {failed[client]}"
            )

    def _measure(self, client: int, content: RecordDict, source: str) -> None:
        metrics = metrics_of(content)
        for name, value in metrics.items():
            self._round.reports[source, name][client] = value, metrics.get(WEIGHTS[0], 1)
        if not self._outputs.has_strategy:  # a sum, as threads of a ServerApp may change the order
            data = b"".join(array.data for array in arrays_of(content).values()) or content.object_id.encode()
            self._digest = (self._digest + int.from_bytes(hashlib.sha256(data).digest())) % 2**256

    def _measured(self) -> tuple[dict[Key, float], dict[Key, float]]:
        """Return the metrics of the round and of the initial model.

        A series has the strategy's aggregates if it begins with one, and otherwise the weighted means of the replies.
        """
        aggregates, initial = self._outputs.take_metrics()
        means = {}
        for key, reports in self._round.reports.items():
            values, weights = zip(*(reports[client] for client in sorted(reports)), strict=True)
            means[key] = float(np.average(values, weights=weights if sum(weights) else None))
        measured: dict[Key, float] = {}
        for key in means | aggregates:
            source = aggregates if self._is_aggregated.setdefault(key, key in aggregates) else means
            measured |= {key: source[key]} if key in source else {}
        return measured, initial

    def _note_coverage(self, is_final: bool) -> None:
        """Log the coverage once the replies are understood, and at the end if that has not happened or it changed."""
        is_due = is_final or (self._screening.is_settled and not self._coverage)
        if is_due and (coverage := self._screening.coverage) != self._coverage:
            self._coverage = coverage
            self._control.note(coverage, about="coverage")

    def _commit(self) -> None:
        """Record the current round as any other loop does, and begin the next one."""
        session = self._session
        current = self._round
        screened = current.screened

        measured, initial = self._measured()
        metrics = self._series.name(measured, initial, session.run_state.round)
        is_evaluated = any(source != "train" for source, _ in measured)
        self._has_evaluated |= is_evaluated

        admitted = self._log_admission()
        note_not_finite(session, metrics)
        state = self._global_state()
        # All time that was not spent waiting for clients counts as aggregation.
        current.seconds["aggregate"] = perf_counter() - current.began - sum(current.seconds.values())

        # The app has sent its own messages and keeps its own state, so there is nothing to broadcast or commit.
        asked = torch.tensor(admitted)
        result = RoundResult(
            state=state,
            broadcast=Broadcast(torch.empty(0), session.federation.method.layout),
            inbox=build_accounting_inbox(asked),
            asked=asked,
            reports=(),
            counts={"admitted": len(admitted), "rejected": len(screened.rejected), "failed": len(current.failed)},
            metrics=metrics,
            commit=lambda _: None,
        )

        # The app has evaluated already, so measuring adds nothing but marks the round as evaluated. Until the app
        # first evaluates, every round is marked, as the training metrics may be all that the run gets.
        no_metrics: tuple[Metrics, Tensors] = {}, {}
        measure = (lambda _: no_metrics) if is_evaluated or not self._has_evaluated else None
        details: dict[str, Any] = {"bytes": Traffic(**current.traffic), "aggregation": screened.diagnostics}
        record = finish_round(session, result, measure, Stopwatch(), skipped=bool(screened.skipped), **details)
        self._control.commit(replace(record, seconds=dict(current.seconds)))
        self._round = AppRound()

    def _log_admission(self) -> list[int]:
        """Log whose replies were rejected and admitted in the current round, and return the admitted clients."""
        current = self._round
        screened = current.screened
        round = self._session.run_state.round
        journal = self._session.journal

        has_training = any(map(_is_training, current.groups))
        senders = current.trained if has_training else current.answered
        admitted = sorted(senders - screened.rejected.keys())

        log_resampled_attackers(self._session, [torch.tensor(sorted(senders), dtype=torch.int64)])
        for client, reason in screened.rejected.items():
            journal.event("rejected", round, client=client, reason=reason)
        journal.event("admitted", round, clients=admitted, models=[*screened.models], statistics=screened.statistics)
        if screened.skipped:
            journal.event("skipped", round, reason=screened.skipped)
        return admitted

    def _global_state(self) -> Tensors:
        """Return the strategy's arrays, or else those that were sent last."""
        arrays = self._outputs.arrays()
        state = {name: torch.from_numpy(decode_array(array).copy()) for name, array in (arrays or self._sent).items()}
        if not arrays:  # the arrays that were sent do not reflect this round's replies, but the run's hash must
            state[REPLIES] = torch.tensor(list(self._digest.to_bytes(32)), dtype=torch.uint8)
        return state

    def finish(self) -> None:
        """Commit the last round. Raises SettingError if the attack or the rule could not act on the replies."""
        self.raise_failure()
        self._screening.finish(self._outputs.arrays() or self._sent)
        if self._round.groups:
            self._commit()
        self._note_coverage(is_final=True)
        if self._screening.is_attack_idle:
            rounds = format_count(self._session.run_state.round, "round")
            self._control.note(
                Topic.DISARMED.warning(
                    f"the attack has no effect: no Byzantine client trained in an attacked one of the app's {rounds}; "
                    "lower byzantine.start, or raise byzantine.clients"
                ),
                about="attack",
            )
        if self._sent and not self._outputs.arrays():
            self._control.note(
                "no strategy of Flower holds the final arrays, so the run saves those that were sent last"
            )
