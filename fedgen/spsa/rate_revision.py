"""Replaces the measured rate of a resumed run that version 0.6 began with a faulty one.

That version did not scale the rate for signs with a server, and measured it on embeddings that GGEUR had not yet
normalised. The revision enters the update log, so that the earlier steps replay at their rate.
"""

from dataclasses import replace

from fedgen.parameters import Tensors
from fedgen.server.rounds.session import Session
from fedgen.spsa.default_rate import RateRevision
from fedgen.spsa.method import unwrap_spsa
from fedgen.spsa.rate_exchange import is_rate_of_signs, measure_rate, normalises_samples
from fedgen.spsa.state import build_revision_tensors, read_rate, read_revision


def revise_rate(session: Session) -> Tensors:
    """Log a revision if one is due before this round, and return what it adds to the state."""
    state = session.run_state.state
    round = session.run_state.round
    rate = read_rate(state)
    if rate is None or rate.is_corrected:
        return {}
    earlier = read_revision(state)
    if earlier is not None and earlier.step < round:  # one of this round was dropped with its first attempt
        return {}
    federation = session.federation
    method = unwrap_spsa(federation.method)
    assert method is not None
    if normalises_samples(federation):
        model = state["model"][0].clone() if federation.run_info.gossip else state["model"]
        rate, _ = measure_rate(session, model)
    elif not is_rate_of_signs(method, rate):
        return {}
    revision = RateRevision(round, replace(rate, is_corrected=True))
    header, _ = method.log().added(state)
    session.journal.update(header, method.log_format.encode_revision(revision))
    return build_revision_tensors(revision)
