"""Charges the noisy exchanges that a run has released, but that the checkpoint to which it returns does not know.

Every exchange that may release something is followed by a checkpoint, so this happens only if checkpoints are damaged
or deleted. The lost exchanges are listed in privacy.json, and each checkpoint says how many entries of that list its
ledger includes.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.privacy.ledger import Ledger, spent_of
from fedgen.server.rounds.privacy_budget import draws_noise, expected_ledger, explain_overspending, repeats_noise
from fedgen.server.run.resuming.run_record import BEGUN, LOST, read_privacy
from fedgen.server.store import checkpoint
from fedgen.tracking.record import RoundRecord


@dataclass(frozen=True)
class LostReleases:
    """The privacy cost of a run that returns to a checkpoint.

    Attributes:
        ledger: That of the checkpoint, with all later releases.
        rounds: The value of `LOST`.
        has_grown: Whether the ledger has more than that of the checkpoint.
    """

    ledger: Ledger
    rounds: list[list[int]]
    has_grown: bool = False

    @classmethod
    def find(
        cls, folder: Path, federation: Federation, loaded: checkpoint.Loaded | None, records: Sequence[RoundRecord]
    ) -> LostReleases:
        """Compare a checkpoint, or the start of the run, with the logged rounds and with privacy.json."""
        saved_ledger = Ledger() if loaded is None else loaded[0].ledger
        if repeats_noise(federation):
            return cls(saved_ledger, [])
        next_round = -federation.method.setup_rounds if loaded is None else loaded[0].round
        stored = read_privacy(folder)

        # 1. List what is lost now. The tries of the very next exchange are charged when it is repeated.
        begun = stored.get(BEGUN) or {}
        logged = [each.round for each in records if each.round >= next_round and each.round != begun.get("round")]
        noisy = [round for round in logged if draws_noise(federation, round)]
        lost = [*stored.get(LOST, []), *([[min(noisy), max(noisy)]] if noisy else [])]
        if begun and begun["round"] > next_round:
            lost += [[begun["round"], begun["round"]]] * begun["tries"]

        # 2. Charge all that the checkpoint does not include.
        ledger = saved_ledger
        for first, last in lost[0 if loaded is None else loaded[1].lost_count :]:
            for round in range(first, last + 1):
                ledger = expected_ledger(federation, ledger, round, attempts=1)
        ledger = _at_least_as_recorded(ledger, stored.get("releases", ()), federation.run_info.clients)
        return cls(ledger, lost, has_grown=ledger is not saved_ledger)

    def check_restart(self, folder: Path, federation: Federation) -> None:
        """Raise SettingError if a run without checkpoints would discard its results, and then afford no round."""
        first_round = -federation.method.setup_rounds
        if self.has_grown and (reason := explain_overspending(federation, self.ledger, first_round)):
            raise SettingError(
                f"the checkpoints of {folder} are gone, and the releases of its earlier rounds still count if it "
                f"starts again: {reason}"
            )


def _at_least_as_recorded(ledger: Ledger, releases: Sequence[dict[str, Any]], clients: int) -> Ledger:
    """Add what only privacy.json still shows, as when the logs are gone too. It does not say whom that concerns."""
    for release in releases:
        recorded = spent_of({key: value for key, value in release.items() if key != "participants"})
        paid = ledger.paid.get(replace(recorded, times=1))
        missing = recorded.times - (0 if paid is None else int(paid[1].max()))
        if missing > 0:
            ledger = ledger.with_charges([replace(recorded, times=missing)], torch.arange(clients))
    return ledger
