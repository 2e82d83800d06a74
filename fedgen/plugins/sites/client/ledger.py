"""A site's privacy ledger: every answer that it has sent, with its cost, over all runs."""

import json
import os
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

from fedgen.contracts import PrivacyCost
from fedgen.errors import SettingError
from fedgen.files.atomic import sync
from fedgen.files.shared.outages import size_of
from fedgen.privacy.ledger import epsilon_of

FILE = "ledger.jsonl"

ACCEPTED = "accepted"
"""The kind of entry that records an operator's acceptance of an experiment."""

EARLIER = "earlier"
"""The kind of entry for answers that were sent before the ledger existed."""

OPENED = "opened"
"""The kind of entry that records which list of sites was signed in secure aggregation."""

FORM = "form"
"""The kind of entry that records with which schema the file was read under `allow.epsilon`."""

FAILED, STOPPED = "failed", "stopped"
"""The kinds of entry for a failure after rows were read. STOPPED, used under noise, also stops the experiment."""

EXACT = (PrivacyCost("an answer without noise", 0.0),)

EPSILON_TOLERANCE = 1e-6
"""Relative tolerance for an epsilon that is composed in another order than planned."""

Costs = Counter[PrivacyCost]
"""The number of releases of each kind. Releases without noise are not included."""


@dataclass(frozen=True)
class SentAnswer:
    """One entry of the ledger. `kind` is that of the request (see `request.py`), or one of the kinds above.

    `offer` and `request` are SHA-256 digests; for an input to secure aggregation, the samples' digest is appended.
    `spent` is the privacy cost per sample, and is empty if the answer does not depend on the samples.
    """

    kind: str
    offer: str
    run: str = ""
    request: str = ""
    round: int = 0
    spent: tuple[PrivacyCost, ...] = ()

    @property
    def noisy(self) -> bool:
        """Whether the answer depends on the samples and is protected by noise."""
        return bool(self.spent) and not self.exact

    @property
    def exact(self) -> bool:
        """Whether the answer depends on the samples and has no noise."""
        return not all(each.multiplier for each in self.spent)


class SiteLedger:
    """An append-only JSON Lines file. An incomplete last line is ignored."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._answers: list[SentAnswer] = []
        self._read_bytes = 0

    def answers(self) -> Sequence[SentAnswer]:
        """Return all entries. Raises SettingError if the file is damaged, as the remaining budget is then unknown."""
        size = size_of(self.path)
        if size < self._read_bytes:  # the file was replaced
            self._answers.clear()
            self._read_bytes = 0
        if size == self._read_bytes:
            return self._answers
        with self.path.open("rb") as file:
            file.seek(self._read_bytes)
            new_bytes = file.read()
        new_bytes = new_bytes[: new_bytes.rfind(b"\n") + 1]
        try:
            self._answers += [_read(json.loads(line)) for line in new_bytes.splitlines()]
        except (ValueError, KeyError, TypeError) as error:
            raise SettingError(f"{self.path} is damaged ({error}); restore it from a copy") from error
        self._read_bytes += len(new_bytes)
        return self._answers

    def add(self, *answers: SentAnswer) -> None:
        """Append entries, and sync them to disk before returning."""
        self.answers()
        self.path.parent.mkdir(parents=True, exist_ok=True)
        now = datetime.now(UTC).isoformat(timespec="seconds")
        text = "".join(json.dumps({"time": now, **asdict(answer)}) + "\n" for answer in answers)
        with self.path.open("ab") as file:
            file.truncate(self._read_bytes)  # drop a partial line left by a process that died
            file.write(text.encode())
            file.flush()
            os.fsync(file.fileno())
        sync(self.path.parent)

    def add_once(self, answer: SentAnswer) -> None:
        """Append an entry unless it is there already. The server repeats offers until all sites have joined."""
        if answer not in self.answers():
            self.add(answer)

    def is_stopped(self, offer: str) -> bool:
        """Return whether a failure has stopped the experiment with this digest.

        A failure stops its own experiment until an operator accepts that one again. It stops all others until an
        operator accepts any experiment, because a server can create a new one by changing a comment.
        """
        accepted_since = False
        for entry in reversed(self.answers()):
            if entry.kind == STOPPED and (entry.offer == offer or not accepted_since):
                return True
            if entry.kind == ACCEPTED:
                if entry.offer == offer:
                    return False
                accepted_since = True
        return False


def _read(line: dict[str, object]) -> SentAnswer:
    """Parse one line of the ledger."""
    del line["time"]
    spent = line.pop("spent")
    assert isinstance(spent, list)
    return SentAnswer(**line, spent=tuple(PrivacyCost(**each) for each in spent))  # type: ignore[arg-type]


def costs_of(spent: Iterable[PrivacyCost]) -> Costs:
    """Count the noisy releases of each kind."""
    costs = Costs()
    for each in spent:
        if each.multiplier:
            costs[replace(each, times=1)] += each.times
    return costs


def total_costs(answers: Iterable[SentAnswer]) -> Costs:
    """Count the noisy releases of each kind in these answers."""
    return costs_of(spent for answer in answers for spent in answer.spent)


@dataclass
class Allowance:
    """A sample-level privacy budget. `fitting` caches the last costs that were found to be within it."""

    epsilon: float
    delta: float
    fitting: Costs

    def fits(self, costs: Costs) -> bool:
        """Return whether the costs are within the budget."""
        if costs <= self.fitting:
            return True
        if composed_epsilon(costs, self.delta) > self.epsilon * (1 + EPSILON_TOLERANCE):
            return False
        self.fitting = costs
        return True


def composed_epsilon(costs: Costs, delta: float) -> float:
    """Return the sample-level epsilon of these costs under composition."""
    return epsilon_of([replace(kind, times=times) for kind, times in costs.items()], delta) if costs else 0.0
