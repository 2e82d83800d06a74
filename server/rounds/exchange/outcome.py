"""The outcome of one exchange between the server and its clients (`exchange.py`), before it is committed.

A *row* is one client's update as a flat vector. The *quorum* says whether enough rows were admitted for the rule. A
method may let the rule combine *derived* rows in place of the received ones (`derived_rows.py`).
"""

from dataclasses import dataclass, field

from fedgen.aggregation.admission import HonestMean, Quorum
from fedgen.clients.cohort import BlockReport, RootUpdate
from fedgen.contracts import Aggregation, Inbox
from fedgen.parameters import Tensors
from fedgen.server.rounds.exchange.derived_rows import RowDerivation, find_derivation
from fedgen.server.rounds.pending_state import PendingState, commit_clients
from fedgen.server.store.checkpoint import RunState


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """An exchange after admission: the inbox for the method, and the state to keep if the round is committed.

    Attributes:
        inbox: The admitted updates.
        quorum: Whether they are enough for the rule.
        reports: The report of each block that did not fail as a whole.
        rejected: Client -> the reason why its update was rejected.
        failed: The number of clients that sent no update.
        late, lost: The numbers of messages that arrived too late, and that never arrived.
        attack_memory: The attack's new memory, or None if it keeps the one that it has.
        root: The server's own training on trusted samples, if the next round continues from its state.
        honest_mean: The mean of the admitted honest updates, if there are Byzantine clients and a rule.
        crafted_sizes: Client -> the bytes of the compressed message that an omniscient attack has sent for it.
    """

    inbox: Inbox
    quorum: Quorum
    reports: list[BlockReport]
    rejected: dict[int, str]
    failed: int
    late: int = 0
    lost: int = 0
    attack_memory: Tensors | None = None
    root: RootUpdate | None = None
    honest_mean: HonestMean | None = None
    crafted_sizes: dict[int, int] = field(default_factory=dict)

    @property
    def sizes(self) -> dict[int, int]:
        """Client -> the bytes of its message; empty without compression."""
        sizes = {client: size for report in self.reports for client, size in report.sizes.items()}
        return sizes | self.crafted_sizes

    @property
    def extras(self) -> dict[int, bytes]:
        """Client -> what it sent besides its row, admitted or not."""
        return {client: data for report in self.reports for client, data in report.extras.items()}

    @property
    def counts(self) -> dict[str, int]:
        return {
            "admitted": len(self.inbox.clients),
            "rejected": len(self.rejected),
            "failed": self.failed,
            "late": self.late,
            "lost": self.lost,
        }

    @property
    def _derivation(self) -> RowDerivation | None:
        """The derivation, if the rule runs on derived rows. The next three properties then describe these rows."""
        return find_derivation(self.inbox)

    @property
    def aggregation(self) -> Aggregation | None:
        """The last result of the rule in this round, or None if it has not run."""
        if self._derivation is not None:
            return self._derivation.record.last_aggregation
        return self.inbox.outcome  # unlike `Inbox.aggregation`, this does not run the rule

    @property
    def deviation(self) -> dict[str, float]:
        """The distance and cosine between the aggregate and the honest mean; empty if they are unknown."""
        honest_mean = self.honest_mean if self._derivation is None else self._derivation.last_honest_mean
        if self.aggregation is None or honest_mean is None:
            return {}
        return honest_mean.deviation(self.aggregation.aggregate)

    @property
    def final_quorum(self) -> Quorum:
        """The quorum that has lowered f most, or else that of the rows that the rule received last."""
        if self._derivation is not None and self._derivation.record.quorum:
            return self._derivation.record.quorum
        return self.quorum

    @property
    def pending_states(self) -> list[PendingState]:
        """The new state of the admitted clients, which is kept if the round is committed."""
        return [PendingState.of(report, self.inbox.clients) for report in self.reports if report.client_state]

    def commit(self, run_state: RunState) -> None:
        """Keep the state of the admitted clients, of the rule (if it ran) and of the attack."""
        commit_clients(run_state, self.reports, self.inbox.clients)
        if self.root is not None:
            run_state.clients.commit(self.root.client, self.root.client_state)
        if self.aggregation is not None:
            run_state.rule_memory = self.aggregation.memory
        if self.attack_memory is not None:
            run_state.attack_memory = self.attack_memory
