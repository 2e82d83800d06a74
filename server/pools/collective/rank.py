"""A worker as a rank of a group. The coordinator sends each command to rank 0, and all ranks execute it."""

import hmac
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from fedgen.basics.debugging import stop_on_quit
from fedgen.basics.run_once import running_once_by
from fedgen.clients.worker import Worker
from fedgen.custom.tracebacks import sendable
from fedgen.errors import StopRequested
from fedgen.machine.device import gpu_errors
from fedgen.machine.gpu_notes import take_gpu_notes
from fedgen.machine.random_generator import shared_secret
from fedgen.machine_faults import MachineFault, check_machine
from fedgen.server.pools.collective.group_failures import GroupBroken, RankFailure
from fedgen.server.pools.collective.process_groups import Membership, ProcessGroups
from fedgen.server.pools.collective.rank_link import Diverged, RankLink, StepFailed
from fedgen.server.pools.collective.rank_pool import RankPool
from fedgen.server.pools.pool import Interrupt
from fedgen.server.pools.worker_output import RECORDER, Output


@dataclass(frozen=True)
class Command:
    """Asks all ranks for function(rank, *arguments). `number` is unique in a group."""

    number: int
    function: Callable[..., Any]
    arguments: tuple[Any, ...]


@dataclass(frozen=True)
class RankReply:
    """Rank 0's result, or the `error` of the ranks `culprits`, or the reason why the group is `broken`.

    `usage` has each rank's (computing seconds, transfer seconds, bytes), `notes` are about their GPUs, and `output` is
    what they have printed and warned.
    """

    result: Any = None
    usage: list[tuple[float, float, int]] = field(default_factory=list)
    notes: tuple[str, ...] = ()
    output: Output = field(default_factory=list)
    error: Exception | None = None
    culprits: Sequence[int] = ()
    broken: RankFailure | None = None


class Rank:
    """A worker's part in one group.

    Attributes:
        context: What the commands keep between calls.
        checksums: Set by a command to {name: checksum} of what must be equal on all ranks.
        failure: The reason why this rank has broken the group, if it has.
    """

    def __init__(self, worker: Worker, membership: Membership) -> None:
        uses_nccl = worker.federation.experiment.runtime.collective_backend == "nccl"
        self.groups = ProcessGroups(membership, worker.federation.learner.device, uses_nccl)
        self.link = RankLink(self.groups)
        self._interrupt = Interrupt()
        self.pool = RankPool(worker, self.link, self._interrupt)
        self.context: Any = None
        self.checksums: dict[str, int] = {}
        self._running = self._stopped = -1
        self.failure = RankFailure()

    def join(self, host: str, port: int) -> RankReply:
        """Connect to the others. Rank 0 then returns, and they follow its commands until the group ends."""
        try:
            self.groups.connect(host, port)
        except GroupBroken as broken:
            return self._break(broken.failure)
        reply = RankReply()
        while self.link.rank and reply.broken is None:
            reply = self.execute(None)
        return reply

    def execute(self, command: Command | None) -> RankReply:
        """Execute the command that rank 0 passes. An error of any rank ends it on all, and leaves the group usable."""
        try:
            with RECORDER.recording(muted=self.link.rank > 0):  # all ranks run the same code, outside `on_own`
                try:
                    return self._execute_or_fail(command)
                except StepFailed as failed:
                    outputs, lendable = zip(
                        *self.link.gather("failed", (RECORDER.take_output(), self.pool.lendable)), strict=True
                    )
                    self.pool.lendable = max(lendable)  # on which the ranks must agree again
                    output = [entry for of_rank in outputs for entry in of_rank]
                    return RankReply(output=output, error=failed.error, culprits=failed.ranks)
        except GroupBroken as broken:
            return self._break(broken.failure)

    def _execute_or_fail(self, command: Command | None) -> RankReply:
        try:
            with stop_on_quit(StopRequested):
                return self._execute(command)
        except Exception as error:
            try:
                check_machine(error)
            except MachineFault as fault:
                self.link.fail(fault)
            self.link.fail(sendable(error))

    def _break(self, failure: RankFailure) -> RankReply:
        self.failure = failure
        self.groups.close()
        return RankReply(broken=failure)

    def leave(self) -> RankFailure:
        """Leave the group, and return the reason why this rank has broken it, if it has."""
        self.groups.close()
        if self.failure.lost_gpu or self.groups.await_release():
            return self.failure
        return RankFailure(self.failure.reason or "NCCL could not be aborted", in_nccl=True, lost_gpu=True)

    def _execute(self, given: Command | None) -> RankReply:
        link, pool = self.link, self.pool
        command = link.announce(given)
        assert command is not None
        self._running = command.number
        self._interrupt.requested = self._stopped == command.number
        self.checksums = {}
        pool.begin_command(command.number)
        link.transfer_s, link.moved_bytes = 0.0, 0
        # The secret never crosses the group's links, and is new for every attempt of a round.
        secret = hmac.digest(self.groups.membership.key, b"noise %d" % command.number, "sha256")
        with shared_secret(secret), running_once_by(pool.run_once), gpu_errors():
            result = command.function(self, *command.arguments)
        usage = pool.computing_s, link.transfer_s, link.moved_bytes
        ends = link.gather("end", (self.checksums, usage, take_gpu_notes(), RECORDER.take_output()))
        checksums, usages, notes, outputs = zip(*ends, strict=True)
        for rank, theirs in enumerate(checksums):
            if theirs != checksums[0]:
                differing = sorted({name for name, _ in theirs.items() ^ checksums[0].items()})
                raise StepFailed((), Diverged(f"{', '.join(differing[:3])} on workers 0 and {rank}"))
        distinct_notes = tuple(dict.fromkeys(note for of_rank in notes for note in of_rank))
        return RankReply(result, list(usages), distinct_notes, [entry for of_rank in outputs for entry in of_rank])

    def stop(self, number: int) -> None:
        """End that command before its next block, from any thread."""
        self._stopped = number
        self._interrupt.requested = self._running == number

    def abort(self) -> None:
        """End the current command and the group, from any thread."""
        self._interrupt.requested = True
        self.groups.abort()
