"""The transport interface, and the parsing of the untrusted metadata that sites send with their updates."""

from base64 import b64encode
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from time import monotonic
from typing import Any, Protocol

import torch
from torch import Tensor

from fedgen.basics.json_types import Json
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.plugins.sites.client.request import RECEIVED_LOG_BYTES, Answer, Request
from fedgen.server.pools.pool import BlockFailure
from fedgen.wire import DTYPE_OF, Malformed, unbundle

TOKEN = "token"
"""The key of the server's client state: the token of a site's stored state plus `SHIFT`, as 0 means none."""

SHIFT = 1_000
"""An offset larger than the number of setup rounds."""


@dataclass(frozen=True)
class RowDetails:
    """The metadata that a site sends with its update."""

    state: Tensors
    metrics: Tensors
    noisy_steps: int

    @classmethod
    def of(cls, reply: Mapping[str, Any]) -> RowDetails:
        """Parse a reply. Raises Malformed."""
        try:
            token, metrics, steps = reply["token"], reply["metrics"], reply["noisy_steps"]
            state = {} if token is None else {TOKEN: torch.tensor([int(token) + SHIFT])}
            numbers = {
                str(name): torch.tensor([float(value)], dtype=DTYPE_OF[dtype])
                for name, (dtype, value) in metrics.items()
            }
            return cls(state, numbers, int(steps))
        except (KeyError, TypeError, ValueError, AttributeError, OverflowError, RuntimeError) as error:
            raise Malformed(f"answer lacks the metadata of an update ({type(error).__name__})") from error


def reason_of(answer: Answer | str | BlockFailure) -> str:
    """Return why a site did not fulfil a request, or "" if it did."""
    if isinstance(answer, BlockFailure):
        return answer.reason
    if isinstance(answer, str):
        return answer
    reason = next((answer.reply[key] for key in ("refused", "failed", "waiting") if key in answer.reply), "")
    return str(reason)[:300]


MAX_LISTED = 12


def by_reason(reasons: Mapping[str, str]) -> str:
    """Format {site: reason}, grouping the sites by reason.

    >>> by_reason({"basel": "late", "bern": "gone", "chur": "late"})
    'basel, chur: late; bern: gone'
    >>> by_reason(dict.fromkeys("abcdefghijklmn", "late"))
    'a, b, c, d, e, f, g, h, i, j, k, l and 2 more: late'
    """
    parts = []
    for reason in dict.fromkeys(reasons.values()):
        names = [name for name in reasons if reasons[name] == reason]
        more = f" and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else ""
        parts.append(f"{', '.join(names[:MAX_LISTED])}{more}: {reason}")
    return "; ".join(parts)


def measures_of(answer: Answer | str) -> dict[str, float]:
    """Return the metrics in a site's answer to an evaluation request, or {} for any other answer."""
    if reason_of(answer) or not isinstance(answer, Answer):
        return {}
    try:
        return {name: float(value[0]) for name, value in unbundle(answer.message)[1].items()}
    except Malformed, IndexError, ValueError:
        return {}


class SiteTransport(Protocol):
    """Carries requests to sites by name, without reading or changing them."""

    def present(self) -> Collection[str]:
        """Return the names of the sites that are connected."""
        ...

    def ask(
        self,
        requests: Mapping[str, Request],
        timeout_s: float,
        check: Callable[[], None],
        slow: Collection[str] = (),
    ) -> Iterator[tuple[str, Answer | str]]:
        """Send requests, and yield (name, answer) as answers arrive, then (name, reason) for the remaining sites.

        A site that the last call of `present` did not list counts as not connected. `check` is called while waiting,
        and may raise. `slow` sites are not waited for once all others have answered.
        """
        ...

    def close(self) -> None: ...


@dataclass(frozen=True)
class DirectRequest:
    """A request to a single site, the only one in `clients`. The fields are as in `BlockClients` and `Request`."""

    clients: Tensor
    client_state: Tensors
    common: bytes
    details: Mapping[str, Json]


def ask_directly(federation: Federation, shared: None, item: DirectRequest) -> Answer | str:
    """Serve as a marker for a task that `SitePool` sends to the sites. No other pool can run it."""
    raise NotImplementedError("only sites can be asked directly")


QUIET_S = 1.0
"""Shorter waits are not reported."""

ActivityCallback = Callable[[str], None]
"""Receives the run's current activity, and "" when it ends."""

Waiting = Callable[[Collection[str]], None]
"""Called repeatedly with the names of the sites that are still awaited."""


@contextmanager
def awaiting(doing: ActivityCallback, why: str) -> Iterator[Waiting]:
    """Report the awaited sites, with the reason `why`, whenever they change inside the block."""
    started = monotonic()
    shown = ""

    def waiting(names: Collection[str]) -> None:
        nonlocal shown
        activity = f"waiting for {by_reason(dict.fromkeys(names, why))}"
        if names and activity != shown and monotonic() >= started + QUIET_S:
            shown = activity
            doing(activity)

    try:
        yield waiting
    finally:
        if shown:
            doing("")


@dataclass(frozen=True)
class SharedLog:
    """The path of the update log, and the number of its bytes that each site has received."""

    path: Path
    received: dict[str, int] = field(default_factory=dict)

    def size(self) -> int:
        return self.path.stat().st_size if self.path.exists() else 0

    def missing_part(self, name: str) -> dict[str, Json]:
        """Return the request details with the part of the log that a site lacks."""
        received = min(self.received.get(name, 0), self.size())
        if not self.size():
            return {RECEIVED_LOG_BYTES: 0, "log": ""}
        with self.path.open("rb") as file:
            file.seek(received)
            return {RECEIVED_LOG_BYTES: received, "log": b64encode(file.read()).decode()}
