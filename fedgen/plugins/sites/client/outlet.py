"""The only path by which results leave a site: everything computed from its rows is charged to the ledger here."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from fedgen.contracts import PrivacyCost
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError
from fedgen.parameters import Tensors
from fedgen.plugins.sites.client.ledger import EXACT, FAILED, STOPPED, SentAnswer
from fedgen.plugins.sites.client.offer import SHOWN_DIGITS, Waiting
from fedgen.plugins.sites.client.request import Answer
from fedgen.plugins.sites.client.states import StateFolder


@dataclass(frozen=True)
class SiteOutput:
    """An answer, its actual privacy cost (None: as planned), and tensors that are stored with it and never sent."""

    answer: Answer
    spent: tuple[PrivacyCost, ...] | None = None
    kept: Tensors = field(default_factory=dict)


class Failed(Exception):
    """An error occurred after rows were read. The message may quote them, so it stays at the site."""


@dataclass(frozen=True)
class Outlet:
    """Runs computations on the site's rows and records their cost.

    If the site adds noise (`noisy`), a failure stops the experiment. `admit` refuses an answer that exceeds the budget.
    """

    states: StateFolder
    noisy: bool
    admit: Callable[[SentAnswer], None] = lambda entry: None

    def release(self, entry: SentAnswer, compute: Callable[[], SiteOutput], keep_from: int | None = None) -> SiteOutput:
        """Call `compute`, which may read rows, and return its result once the ledger has the cost of `entry`.

        With `keep_from`, the answer is stored for repeated requests, and those before that round are deleted. Waiting
        and Refused are raised before any row is read. Any later exception becomes Failed, which the ledger counts as an
        answer without noise.
        """
        self.check_running(entry.offer)
        self.admit(entry)
        try:
            computed = compute()
            charged = entry if computed.spent is None else replace(entry, spent=computed.spent)
            if entry.noisy and not charged.noisy:
                raise FedgenError("the experiment requires noise for this answer, and its method has added none")
            if charged != entry:
                self.admit(charged)
        except Exception as error:
            failure = replace(entry, kind=STOPPED if self.noisy else FAILED, spent=EXACT)
            (self.states.ledger.add if self.noisy else self.states.ledger.add_once)(failure)
            raise Failed(str(error) if isinstance(error, FedgenError) else format_exception(error)) from error
        if keep_from is None:
            self.states.ledger.add_once(charged)
        else:
            self.states.store_answer(charged, computed.answer, computed.kept, keep_from)
        return computed

    def check_running(self, offer: str) -> None:
        """Raise Waiting if a failure has stopped the experiment with this digest."""
        if self.noisy and self.states.ledger.is_stopped(offer):
            raise Waiting(
                offer,
                f"experiment {offer[:SHOWN_DIGITS]} is stopped: the server learned of a failure, which no noise "
                f"covers; the log has its cause, and `fedgen site accept FILE {offer[:SHOWN_DIGITS]}` lets it continue",
                "a failure has stopped it, until its operator accepts the experiment again",
            )
