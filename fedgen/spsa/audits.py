"""Audits, in which all clients measure the same directions, so that those who disagree with the others stand out."""

from dataclasses import dataclass

import numpy as np

from fedgen.parameters import Array

AVERAGED_AUDITS = 32
"""The number of audits over which the agreement is averaged."""

MIN_AUDITED_CLIENTS = 3
"""With fewer clients, a disagreement does not show who is wrong."""

TOLERATED_SHORTFALL = 1.5
"""How far a client's agreement may be below the median after one audit. It shrinks as a standard error does."""


@dataclass(frozen=True)
class Trust:
    """Each client's mean agreement float64[N] with the others, from -1 to 1, and its number of audits int64[N]."""

    agreement: Array
    audits: Array

    @classmethod
    def before_audits(cls, client_count: int) -> Trust:
        return cls(agreement=np.zeros(client_count), audits=np.zeros(client_count, np.int64))

    def with_audit(self, clients: Array, derivatives: Array) -> Trust:
        """Add an audit in which clients[n] have sent derivatives[n, s] along the same s directions.

        A client agrees if its sign is that of the others' median. A median near zero says little, and so counts less.
        """
        if len(clients) < MIN_AUDITED_CLIENTS:
            return self
        typical_size = np.median(np.abs(derivatives), axis=0)
        median_of_others = np.stack(
            [np.median(np.delete(derivatives, index, axis=0), axis=0) for index in range(len(derivatives))]
        )
        # clarity[n, s] rises from 0 to 1 as the others' median reaches the typical size of that direction.
        clarity = np.minimum(np.abs(median_of_others), typical_size) / np.where(typical_size > 0, typical_size, 1.0)
        new_agreement = (np.sign(derivatives) * np.sign(median_of_others) * clarity).mean(1)
        audits = self.audits.copy()
        audits[clients] += 1
        agreement = self.agreement.copy()
        # This is the mean of the first audits, and an exponential moving average after `AVERAGED_AUDITS`.
        agreement[clients] += (new_agreement - agreement[clients]) / np.minimum(audits[clients], AVERAGED_AUDITS)
        return Trust(agreement=agreement, audits=audits)

    def weigh(self, clients: Array) -> Array:
        """Return float64[n]: 0 for clients whose agreement is significantly below the median, otherwise 1."""
        audit_counts = np.minimum(self.audits[clients], AVERAGED_AUDITS)
        agreement = self.agreement[clients]
        threshold = np.median(agreement) - TOLERATED_SHORTFALL / np.sqrt(np.maximum(audit_counts, 1))
        is_trusted: Array = (audit_counts == 0) | (agreement >= threshold)
        return is_trusted.astype(np.float64)
