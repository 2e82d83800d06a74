"""The server-based loop for sites, which evaluate their own models and may report false metrics."""

from collections.abc import Sequence
from dataclasses import replace

import torch

from fedgen.clients.cohort import BlockReport
from fedgen.evaluation.metric_names import ALL_CLIENTS, MetricName
from fedgen.parameters import Tensors
from fedgen.server.rounds.end_of_round import RoundResult
from fedgen.server.rounds.metrics.client_summary import summarise_clients
from fedgen.server.rounds.metrics.client_tests import evaluate_blocks, evaluate_clients
from fedgen.server.rounds.metrics.held_out_evaluation import evaluate_server
from fedgen.server.rounds.metrics.method_evaluation import run_method_evaluator
from fedgen.server.rounds.metrics.training_metrics import average_training_metrics
from fedgen.server.rounds.pending_state import PendingState
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.star.loop import StarLoop
from fedgen.tracking.record import Metrics


class SiteStar(StarLoop):
    """Server-based training in a cross-silo deployment."""

    def saves_every_round(self, session: Session) -> bool:
        """Save every round under secure aggregation, as sites refuse to unmask a sum again with other members."""
        return session.federation.experiment.privacy.sums == "secure"

    def training_metrics(self, session: Session, reports: Sequence[BlockReport]) -> Metrics:
        return average_training_metrics(session, reports, weighted=True, trusted=False)

    def evaluate_state(self, session: Session, state: Tensors, pending_states: Sequence[PendingState]) -> Metrics:
        """Evaluate the state. Secure aggregation asks the sites only after the last round, and reveals only means."""
        federation = session.federation
        metrics = evaluate_server(session, state) | (
            {} if federation.evaluator_client_state else run_method_evaluator(session, state, pending_states)
        )
        if federation.experiment.privacy.sums != "secure":
            return metrics | evaluate_clients(session, state, pending_states, may_be_undefined=True)
        return metrics

    def conclude(self, session: Session, pending_states: Sequence[PendingState], result: RoundResult) -> RoundResult:
        """Under secure aggregation, add the means over the sites' local test sets."""
        federation = session.federation
        if (
            federation.experiment.privacy.sums != "secure"
            or federation.run_info.private
            or not session.local_test_sizes.any()
        ):
            return result
        values = evaluate_blocks(session, result.state, pending_states, [torch.arange(federation.run_info.clients)])
        means = {
            name: value
            for name, value in summarise_clients(
                federation, values, session.local_test_sizes, may_be_undefined=True
            ).items()
            if name == ALL_CLIENTS or MetricName.of(name).statistic in ("client", "client_judged")
        }
        return replace(result, metrics=means | result.metrics)
