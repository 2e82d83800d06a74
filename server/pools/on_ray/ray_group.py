"""The coordinator's side of the collective transport: it forms a group of Ray workers, and sends it commands."""

import secrets
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import count
from time import monotonic
from typing import Any

from fedgen.custom.tracebacks import describe_exception
from fedgen.errors import FedgenError, StopRequested
from fedgen.federation import Federation
from fedgen.machine.device import Nondeterministic, OutOfMemory
from fedgen.machine.gpu_notes import add_gpu_note
from fedgen.machine_faults import MachineFault
from fedgen.server.pools.collective.group_failures import RankFailure, group_error
from fedgen.server.pools.collective.process_groups import Membership
from fedgen.server.pools.collective.rank import Command, Rank, RankReply
from fedgen.server.pools.on_ray.ray_broadcast import Ref
from fedgen.server.pools.on_ray.ray_cluster import is_reachable
from fedgen.server.pools.on_ray.ray_pool import POLL_S, RayPool
from fedgen.server.pools.on_ray.ray_supervisor import PATIENCE_S, SUPERVISE_S, WorkerSlot
from fedgen.server.pools.on_ray.ray_workers import in_short
from fedgen.server.pools.pool import BlockFailure, Node, WorkLost
from fedgen.server.pools.worker_output import show_output

LEAVE_S = 5.0
"""The time that workers get to leave the group when the run ends. Those that take longer are not used again."""

ABORT_S = 15.0
"""The time after which a worker is replaced that is still in a transfer of an ended group, or cannot stop NCCL."""

REASONS_S = 2.0
"""If a connection fails, the other ranks get that long to find their own reasons before they are aborted."""

STOPPING_S = 10.0
"""After a stop request, a group in which all ranks only wait is given up that soon."""

PULSE_S, SILENT_S = 3.0, 15.0
"""During a long call, the members are asked for their progress this often. After that much silence, their node is
checked. Ray's head would take a minute to give up a node whose network is gone."""

OnProgress = Callable[[float, int, int], None]
"""Called with `RankPool.progress` of rank 0 during a long command."""


class RayGroup(RayPool):
    """Ray workers as the ranks of a group. Rank 0 takes the commands, and the others wait for it in one long call.

    After a failure, `call` raises `WorkLost`, and the group must be formed again.
    """

    _members: Sequence[WorkerSlot] = ()
    _survivors: Sequence[WorkerSlot] = ()  # of the last group
    _followers: Sequence[Ref] = ()
    _progress: Ref = None
    _key = b""
    _formed = 0.0
    _intact = False
    _is_connecting = False
    _groups = 0  # that have begun to connect
    _has_connected = False

    @property
    def is_intact(self) -> bool:
        return self._intact

    def room_bytes(self, nodes: Sequence[Node]) -> int | None:
        return sys.maxsize  # the ranks cannot read the coordinator's files

    def map[Shared, Item, Result](
        self,
        task: Callable[[Federation, Shared, Item], Result],
        items: Sequence[Item],
        shared: Shared,
        keep: int = 0,
    ) -> Iterator[Result | BlockFailure]:
        """End the group first, as a rank that waits for commands would never take an item."""
        if self._members:
            self.disband()
        return super().map(task, items, shared, keep)

    def has_newcomers(self) -> bool:
        """Return whether workers wait to join. While others still start, the group is not formed anew for each."""
        self._look_after_workers()
        running, wanted = self.workers
        is_due = running == wanted or monotonic() - self._formed > PATIENCE_S
        return self._intact and running > len(self._members) and is_due

    def await_workers(self) -> None:
        """Wait until all workers run. Raises FedgenError after `runtime.worker_timeout_s`."""
        deadline = monotonic() + self._worker_timeout_s
        while self._running() < len(self._slots):
            if monotonic() > deadline:
                raise FedgenError(f"only {self._running()} of {len(self._slots)} workers run: {self._why_missing()}")
            self._wait_for_workers()

    def form(self) -> None:
        """Form a new group of all running workers, with a new key. Raises WorkLost or FedgenError if that fails."""
        self.disband()
        while not self._running():
            self._wait_for_workers()
        members = self._members = sorted((slot for slot in self._slots if slot.greeted), key=lambda slot: slot.node)
        self._key, self._numbers = secrets.token_bytes(32), count()
        self._is_connecting, self._groups = True, self._groups + 1
        addresses = ["127.0.0.1" if self._connection.own else slot.address for slot in members]
        prepared = [
            slot.actor.prepare_rank.remote(Membership(rank, len(members), address, self._key, self._block_timeout_s))
            for rank, (slot, address) in enumerate(zip(members, addresses, strict=True))
        ]
        port, *_ = [self._result(ref).result for ref in prepared]
        first, *self._followers = [slot.actor.answer_with_group.remote(addresses[0], port) for slot in members]
        self._result(first)
        self._intact = True
        self.call(confirm_connection)
        self._is_connecting, self._has_connected, self._formed = False, True, monotonic()

    def call(self, function: Callable[..., Any], *arguments: object, on_progress: OnProgress | None = None) -> Any:
        """Run function(rank, *arguments) on all ranks, and return rank 0's result or raise the first rank's error."""
        if not self._intact:
            raise WorkLost("the group of workers has ended")
        self._intact = False  # until there is an answer, which a second Ctrl-C does not wait for
        command = Command(next(self._numbers), function, arguments)
        reply = self._result(self._members[0].actor.answer_command.remote(command), command, on_progress)
        for slot, (computing_s, transfer_s, size) in zip(self._members, reply.usage, strict=True):
            self._usage.record_rank(slot.name, computing_s, transfer_s, size, len(self._members))
        for note in reply.notes:
            if note not in self._notes:
                self._notes.add(note)
                add_gpu_note(note)
        return reply.result

    def _result(self, ref: Ref, command: Command | None = None, on_progress: OnProgress | None = None) -> RankReply:
        """Wait for a reply while watching all members. A stop request is passed on if there is a `command`."""
        began, is_stopping = monotonic(), False
        while not self._ray.wait([ref], timeout=POLL_S)[0]:
            # A stop request ends the wait while the group forms. A command is told once to stop, and still replies.
            if command is None:
                self._interrupt.check()
            elif self._interrupt.is_due and not is_stopping:
                is_stopping = True
                self._signal("stop_command", command.number)

            # At each supervision, look for a lost member, a rank that has left, or a stalled transfer.
            if self._look_after_workers(began):
                if any(slot not in self._slots for slot in self._members):
                    raise self._end_broken_group()
                # The calls of the other ranks last as long as the group. If one has returned, its reply says why.
                if ended := self._followers and self._ray.wait(list(self._followers), timeout=0)[0]:
                    ref = ended[0]
                elif command is not None and (stall := self._find_stall(began)):
                    with self._interrupt.postpone():  # they leave at once, and may still have the state
                        raise self._end_broken_group(stall)
                elif on_progress is not None:
                    self._report_progress(on_progress)

        try:
            reply: RankReply = self._ray.get(ref)
        except self._ray.exceptions.RayError as error:
            raise self._end_broken_group(failed_call=f"a call of a worker failed ({in_short(error)})") from error
        if reply.broken is not None:
            raise self._end_broken_group()

        # A reply to a command shows that the group has survived, even if the command itself has failed.
        self._intact = command is not None
        show_output(reply.output, self._warnings)
        if reply.error is not None:
            raise self._error_of([self._members[rank] for rank in reply.culprits], reply.error)
        return reply

    def _error_of(self, culprits: Sequence[WorkerSlot], error: Exception) -> Exception:
        """Return the exception for an error of these members. Nodes that lack a package or a file are left out."""
        if isinstance(error, MachineFault):
            self.disband()
            for slot in culprits:
                if slot in self._slots:
                    self._handle_fault(slot, error)
            return WorkLost(f"worker {culprits[0].name} failed ({error})")
        if isinstance(error, OutOfMemory) and self._setup.stack.has_graphs:  # which all ranks then give up
            self.disband()
            self._make_room(error)
            return WorkLost(error.shortage)
        if isinstance(error, StopRequested | Nondeterministic | OutOfMemory) or len(culprits) in (
            0,
            len(self._members),
        ):
            return error
        reason = str(error) if isinstance(error, FedgenError) else describe_exception(error)
        located = FedgenError(f"{reason} (only in {', '.join(slot.name for slot in culprits)})")
        located.__cause__ = error
        return located

    def _find_stall(self, began: float) -> str:
        """Describe the stall if all members have been in one transfer for too long, as when a link drops packets."""
        limit_s = min(self._block_timeout_s, STOPPING_S) if self._interrupt.requested else self._block_timeout_s
        if monotonic() - began < limit_s or len(self._waiting_for(limit_s, self._members)) < len(self._members):
            return ""
        limit = f"runtime.block_timeout_s = {limit_s:g}" if limit_s == self._block_timeout_s else f"{limit_s:g} s"
        return f"all workers have only waited for each other for {limit}, so a link between them may be down"

    def _waiting_for(self, seconds: float, slots: Sequence[WorkerSlot]) -> list[WorkerSlot]:
        """Return those of the members whose current wait has lasted that long."""
        asked = {slot.actor.rank_waiting_s.remote(): slot for slot in slots}
        answered = self._ray.wait(list(asked), num_returns=len(asked), timeout=SUPERVISE_S)[0]
        return [asked[ref] for ref in answered if (self._answer(ref) or 0.0) >= seconds]

    def _end_broken_group(self, stall: str = "", failed_call: str = "") -> FedgenError:
        """Disband the group, and return the error with the reasons of all members.

        If the first connection fails, the setup is probably wrong. It is retried once if a worker or a GPU was lost.
        """
        members = self._members
        if self._is_connecting and self._followers:
            self._ray.wait(list(self._followers), num_returns=len(self._followers), timeout=REASONS_S)
        failures = self.disband()
        losses = [f"worker {slot.name} {slot.loss}" for slot in members if slot.loss]
        observed = [text for text in (stall, *(losses or [failed_call])) if text]
        by_name = {
            f"rank {rank} ({slot.name})": failures[slot] for rank, slot in enumerate(members) if slot in failures
        }
        has_lost_worker = bool(losses) or any(failure.lost_gpu for failure in failures.values())
        may_retry = self._has_connected or (self._groups == 1 and has_lost_worker)
        return group_error(observed, by_name, self._is_connecting, may_retry)

    def _report_progress(self, on_progress: OnProgress) -> None:
        """Ask rank 0 alone, whose share of the blocks is like that of the others."""
        if self._progress is None:
            self._progress = self._members[0].actor.rank_progress.remote()
        if self._ray.wait([self._progress], timeout=POLL_S / 10)[0]:
            asked, self._progress = self._progress, None
            with suppress(self._ray.exceptions.RayError):  # it has died, which the command reports
                on_progress(*self._ray.get(asked))

    def _look_after_workers(self, waiting_since: float | None = None) -> bool:
        """Greet new workers and follow the cluster's size, at most once per SUPERVISE_S; return whether it was due."""
        if not self._is_supervision_due():
            return False
        now = monotonic()
        for slot in tuple(self._slots):
            if not slot.greeted and slot in self._slots and self._ray.wait([slot.startup], timeout=0)[0]:
                self._greet(slot)
        self._supervise()
        if waiting_since is not None:
            self._watch_members(now, waiting_since)
        return True

    def _watch_members(self, now: float, waiting_since: float) -> None:
        """End the members that neither compute nor wait for the others, and those whose node does not answer."""
        members = [slot for slot in self._members if slot in self._slots]
        for slot in members:
            slot.since = max(slot.since, waiting_since)
            self._check_progress(slot, now, PULSE_S)
            if now - slot.since > self._block_timeout_s:
                self._replace(slot, f"made no progress for runtime.block_timeout_s = {self._block_timeout_s:g}")
        silent = {slot.node for slot in members if slot.pulse and now - max(slot.checked, waiting_since) > SILENT_S}
        lost = {node for node in silent if not is_reachable(self._ray, node)}
        for slot in members:
            if slot.node in lost:
                self._replace(slot, "was lost with its node")

    def _replace(self, slot: WorkerSlot, loss: str = "") -> None:
        if slot in self._slots:
            slot.loss = loss
            self._dismiss(slot)

    def _signal(self, name: str, *arguments: object) -> None:
        for slot in self._members:
            getattr(slot.actor, name).remote(*arguments)

    def disband(self) -> dict[WorkerSlot, RankFailure]:
        """End the group, and replace the members that are dead, stuck or without a GPU. The others keep their state.

        Returns:
            The account of each member that has answered.
        """
        began, leaving = monotonic(), self._leave()
        failures: dict[WorkerSlot, RankFailure] = {}
        while leaving := {ref: slot for ref, slot in leaving.items() if slot in self._slots}:
            for ref in self._ray.wait(list(leaving), num_returns=len(leaving), timeout=POLL_S)[0]:
                slot = leaving.pop(ref)
                if (failure := self._answer(ref)) is None:
                    self._replace(slot, "died")
                    continue
                failures[slot] = failure
                if failure.lost_gpu:
                    self._replace(slot)
            self._interrupt.check()
            if self._look_after_workers(began) and leaving and monotonic() - began > ABORT_S:
                for slot in self._waiting_for(ABORT_S, [*leaving.values()]):
                    failures[slot] = self._failure_of_stuck(slot)
                    self._replace(slot)
        members, self._members = self._members, ()
        self._survivors = [slot for slot in members or self._survivors if slot in self._slots]
        return failures

    def _failure_of_stuck(self, slot: WorkerSlot) -> RankFailure:
        asked = slot.actor.rank_failure.remote()
        failure = self._answer(asked) if self._ray.wait([asked], timeout=SUPERVISE_S)[0] else None
        return failure if failure and failure.reason else RankFailure("NCCL did not return", in_nccl=True)

    def replace_survivors(self) -> None:
        """Replace all members of the ended group, as a GPU may be unusable in a process that has not noticed it."""
        for slot in self._survivors:
            self._replace(slot)
        self._survivors = ()

    def _leave(self) -> dict[Ref, WorkerSlot]:
        self._intact, self._followers, self._progress = False, (), None
        self._signal("abort_group", self._key)
        return {slot.actor.leave_group.remote(): slot for slot in self._members}

    def ask_survivors(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Return the first result of function(rank, *arguments) on a member of the ended group that is not None."""
        for slot in self._survivors:
            with suppress(self._ray.exceptions.RayError):
                asked = slot.actor.ask_rank.remote(function, *arguments)
                if (result := self._ray.get(asked, timeout=self._block_timeout_s)) is not None:
                    return result
        return None

    def _answer(self, ref: Ref) -> Any:
        """Return the result of a finished call, or None if it has failed."""
        with suppress(self._ray.exceptions.RayError):
            return self._ray.get(ref)
        return None

    def close(self) -> None:
        if self._members and self._ray.is_initialized():
            leaving = self._leave()
            left = self._ray.wait(list(leaving), num_returns=len(leaving), timeout=LEAVE_S)[0]
            for ref, slot in leaving.items():
                if slot in self._slots and not (
                    ref in left and (failure := self._answer(ref)) and not failure.lost_gpu
                ):
                    self._ray.kill(slot.actor)
                    self._slots.remove(slot)
        self._members = ()
        super().close()


def confirm_connection(rank: Rank) -> None:
    """A command that succeeds once every rank has connected."""
