"""Why a group of ranks has broken: each rank's own account, and the error that the coordinator makes of them."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from fedgen.errors import FedgenError, PicklableException
from fedgen.machine.device import has_lost_gpu
from fedgen.server.pools.pool import WorkLost
from fedgen.server.pools.system_limits import exhausted_memory

REASON_CHARACTERS = 400
"""The limit on the first line of an error, and on NCCL's reason."""

LAST_ERROR = "Last error:"
"""Torch puts NCCL's own reason after these words, some lines below the first."""

CUDA_ERRORS = ("CUDA error", "unhandled cuda error", "ncclUnhandledCudaError")
"""The words of torch and NCCL for an error of CUDA, after which the process may never use its GPU again."""

PEER_HAS_LEFT = ("closed by peer", "reset by peer", "Broken pipe", "Connection was likely closed", "ncclRemoteError")
"""The words of gloo, torch's store and NCCL for the consequences of another rank's failure."""

NCCL_ADVICE = (
    'to avoid NCCL, set runtime.collective_backend = "gloo". For NCCL\'s own log, set NCCL_DEBUG=INFO and '
    "NCCL_DEBUG_FILE=/tmp/nccl-%h-%p.log for `ray start` on every node, or for fedgen if it starts Ray itself"
)
NETWORK_ADVICE = 'the workers must reach each other on any TCP port; otherwise set runtime.transport = "object_store"'


@dataclass(frozen=True)
class RankFailure:
    """A rank's reason for leaving its group, which is empty if the coordinator has asked it to.

    Attributes:
        in_nccl: Whether it was waiting for NCCL.
        lost_gpu: Whether its process must be replaced.
    """

    reason: str = ""
    in_nccl: bool = False
    lost_gpu: bool = False

    @classmethod
    def of(cls, error: Exception, in_nccl: bool = False) -> RankFailure:
        text = str(error)
        is_of_cuda = any(words in text for words in CUDA_ERRORS) and not exhausted_memory(text)
        first, *others = (part.strip() for part in text.split(LAST_ERROR, 1))
        parts = [first.partition("\n")[0], *(part.partition("\nException raised from")[0] for part in others)]
        reason = f" {LAST_ERROR} ".join(" ".join(part.split())[:REASON_CHARACTERS] for part in parts if part)
        return cls(reason or type(error).__name__, in_nccl, is_of_cuda or has_lost_gpu(error))

    @property
    def is_consequence(self) -> bool:
        """Whether the rank has only noticed that another one is gone."""
        return not self.lost_gpu and any(words in self.reason for words in PEER_HAS_LEFT)


class GroupBroken(PicklableException):
    """The group is no longer usable. It is no `Exception`, so that no handler blames a client or a component for it."""

    def __init__(self, failure: RankFailure) -> None:
        super().__init__(failure.reason)
        self.failure = failure


@contextmanager
def breaking_group(in_nccl: bool = False) -> Iterator[None]:
    """Turn errors into GroupBroken. Once the others may have begun a transfer, an error cannot be announced to them."""
    try:
        yield
    except Exception as error:
        raise GroupBroken(RankFailure.of(error, in_nccl)) from error


def group_error(
    observed: Sequence[str], failures: Mapping[str, RankFailure], is_connecting: bool, may_retry: bool
) -> FedgenError:
    """Return WorkLost if another group should try again, or else the error that ends the run.

    Args:
        observed: What the coordinator has seen itself, such as a dead worker.
        failures: The name of a rank and its node -> its account.
        is_connecting: Whether the group broke before it was connected.
        may_retry: Whether a retry is allowed. There is none if memory has run out.
    """
    reasons = {name: failure for name, failure in failures.items() if failure.reason}
    causes = {name: failure for name, failure in reasons.items() if not failure.is_consequence}
    names_by_reason = defaultdict(list)
    for name, failure in (causes if causes or observed else reasons).items():
        names_by_reason[failure.reason].append(name)
    parts = [*observed, *(f"{', '.join(names)}: {reason}" for reason, names in names_by_reason.items())]
    message = "; ".join(parts) or "the group of workers has ended"
    if is_connecting:
        message = f"the workers could not connect to each other: {message}"
    if any(failure.in_nccl for failure in failures.values()):
        message += f"; {NCCL_ADVICE}"
    elif is_connecting and not may_retry:
        message += f"; {NETWORK_ADVICE}"
    return WorkLost(message) if may_retry and not exhausted_memory(message) else FedgenError(message)
