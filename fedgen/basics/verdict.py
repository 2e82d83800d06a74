"""The result of a test that fedgen applies to a run: it holds, it fails, or it could not be tested."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, NoReturn


@dataclass(frozen=True)
class Verdict:
    """Whether a desired property holds, such as "the rule stops the attack" or "the generator copies no sample".

    A property holds only if the test could have failed. Otherwise it is "untested", and `reason` says why. A verdict
    has no truth value, so that no caller takes "untested" for one of the other two.

    Attributes:
        outcome: "holds", "fails" or "untested".
        reason: The evidence, or the obstacle to the test, as a clause. It may be empty if the property holds.
    """

    outcome: Literal["holds", "fails", "untested"]
    reason: str = ""

    @property
    def holds(self) -> bool:
        """Whether the test could have failed, and did not."""
        return self.outcome == "holds"

    @property
    def fails(self) -> bool:
        """Whether the test found the fault."""
        return self.outcome == "fails"

    @property
    def untested(self) -> bool:
        """Whether the test could not have found the fault."""
        return self.outcome == "untested"

    def __bool__(self) -> NoReturn:
        raise TypeError("a verdict has three values; use its holds, fails or untested")


def worst_of(verdicts: Iterable[Verdict]) -> Verdict:
    """Return the first verdict that fails, or else the first untested one. All must hold for the result to hold.

    >>> worst_of([Verdict("holds"), Verdict("untested", "no labels")]).reason
    'no labels'
    """
    order = ("fails", "untested", "holds")
    return min(verdicts, key=lambda each: order.index(each.outcome), default=Verdict("untested", "nothing was tested"))
