"""Chooses the deployment and the loop of an experiment, and checks that they can run it."""

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.data.standardising import check_normalised_once
from fedgen.federation.defaults.adapter_settings import check_has_no_adapter
from fedgen.federation.notes.causality import check_causal
from fedgen.federation.notes.transformers_gaps import check_like_transformers
from fedgen.federation.setup.size_limits import check_size
from fedgen.machine.device import gpu_errors
from fedgen.machine.native.library import missing
from fedgen.server.rounds.loop import Loop
from fedgen.server.run.best_round import stopping_of
from fedgen.server.run.deployment import Builder, Deployment
from fedgen.server.run.notes.partial_weights import check_weights_are_whole
from fedgen.settings.combinations import Stage
from fedgen.settings.conflicts import check_combinations
from fedgen.settings.experiment import Experiment


def deployment_of(experiment: Experiment, begins: bool = False) -> Deployment:
    """Return the deployment of a run. An experiment that `begins` names its sites only by `runtime.sites`."""
    cross_silo = experiment.runtime.sites is not None if begins else experiment.cross_silo
    deployment: Deployment = registry.plugin("cross_silo")() if cross_silo else Deployment()
    return deployment


def loop_of(experiment: Experiment) -> Loop:
    return deployment_of(experiment).loop(experiment)


@gpu_errors()
def check_federation(experiment: Experiment, begins: bool = False, make: Builder = Federation) -> Federation:
    """Build the federation of an experiment with `make`, and raise SettingError if it cannot run.

    A run that `begins` is also refused for restrictions that stored runs predate, and if it does not fit into memory.
    """
    if begins:
        check_size(experiment)
        check_has_no_adapter(experiment.model)
        check_weights_are_whole(experiment.model.weights)
        if experiment.training.engine == "native" and missing():
            raise SettingError(f"training.engine 'native': {missing()}, or use 'auto'")
    federation, deployment = make(experiment), deployment_of(experiment)
    if begins:
        check_combinations(federation.experiment, federation, Stage.NEW_RUN)
    deployment.loop(experiment).check(federation)
    if begins:
        federation.method.check_new_run()
        check_normalised_once(federation.experiment, federation.dataset)
        check_causal(federation.experiment, federation.learner.model, federation.dataset)
        check_like_transformers(federation.experiment, federation.learner.model, federation.dataset)
    deployment.check(federation, begins)
    stopping_of(federation)
    _ = federation.synthetic  # refuses a generator that does not fit, and draws before any worker is forked
    return federation
