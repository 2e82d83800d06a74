"""The better direction of each metric, which losses and metrics declare as `lower_is_better`."""

from fedgen.clients.evaluate import personalises_models
from fedgen.evaluation.measure import declared_traits as declared_by
from fedgen.evaluation.metric_names import MetricName, Statistic
from fedgen.federation import Federation

MEANS_OVER_CLIENTS: tuple[Statistic, ...] = ("client", "client_sample_weighted")
OF_CLIENTS: tuple[Statistic, ...] = (
    *MEANS_OVER_CLIENTS,
    "client_p10",
    "client_median",
    "client_p90",
    "client_worst_tenth",
)
"""The statistics over clients that share a metric's direction."""


def directions(federation: Federation) -> dict[str, bool]:
    """{reported metric: whether a lower value is better}, without metrics that declare nothing."""
    known = {name: bool(lower) for name, lower in reported_metrics(federation).items() if lower is not None}
    if federation.experiment.federation.mode == "gossip":
        of_peers = dict(known)
        known |= {each: lower for name, lower in of_peers.items() for each in worst_case_names(name)}
        if federation.experiment.gossip.evaluate_mean_model:
            held_out = (name for name in map(MetricName.of, of_peers) if name.split != "train")
            known |= {str(name.over("mean_model")): known[str(name)] for name in held_out if name.statistic == "mean"}
    return known


def reported_metrics(federation: Federation) -> dict[str, bool | None]:
    """{metric of losses, metrics and assessments: whether a lower value is better, None where it is not declared}."""
    measures = federation.measures
    declared = {name: declared_by(measure).lower_is_better for name, measure in measures.items()}
    metrics = {"train_loss": declared_by(federation.learner.model.loss).lower_is_better}
    scalars = [name for objective in federation.learner.model.objectives for name in objective.scalars]
    metrics |= {str(MetricName(name, "train")): declared.get(name) for name in scalars}
    for evaluation in federation.evaluations:
        metrics |= {evaluation.report_name(name): declared[name] for name in evaluation.variant_metrics or declared}
        if evaluation.is_domain:
            metrics[evaluation.domain_mean] = declared["accuracy"]
    evaluator = federation.method.state_evaluator()
    if evaluator is not None:
        for number, evaluation in enumerate(federation.evaluations):
            measured = [name for name in evaluator.lower_is_better if not number or name not in evaluator.first_only]
            if evaluation.variant_metrics is None:
                metrics |= {evaluation.report_name(name): evaluator.lower_is_better[name] for name in measured}
    experiment = federation.experiment
    may_be_personalised = personalises_models(federation) or experiment.training.fit or experiment.model.local_tensors
    for evaluation in federation.evaluations:
        for measure in (evaluation.variant_metrics or ()) if evaluation.is_triggered else ():
            name = evaluation.report_name(measure)
            # A good score on the attack's targets is a bad result.
            metrics[name] = None if declared[measure] is None else not declared[measure]
            if may_be_personalised:
                metrics[str(MetricName.of(name).over("client"))] = metrics[name]
    if federation.has_local_tests:
        metrics |= {
            str(MetricName(measure, statistic=statistic)): declared[measure]
            for measure in declared
            for statistic in (MEANS_OVER_CLIENTS if measure == "loss" else OF_CLIENTS)
        }
    if federation.validates_clients and may_be_personalised:
        metrics |= {
            str(MetricName(name, "validation", mean)): declared[name]
            for name in declared
            for mean in MEANS_OVER_CLIENTS
        }
    return metrics


def worst_case_names(name: str) -> tuple[str, ...]:
    """Reported names of a metric's 10th percentile and worst peer in gossip; none for a loss."""
    metric = MetricName.of(name)
    if metric.measure == "loss" or metric.split == "train":
        return ()
    return str(metric.over("p10")), str(metric.over("worst"))
