"""Tunes the learning rate with Ray Tune, whose scheduler ASHA stops poor trials through an observer.

It needs `pip install "ray[tune]"`.
"""

from pathlib import Path

import ray
from ray import tune
from ray.tune.schedulers import ASHAScheduler

from fedgen import Experiment, Observer, Result, run

RUNS = Path("runs/tune").resolve()  # a trial's working directory is temporary
BASE = Experiment(data={"clients": 10}, federation={"rounds": 20}, tracking={"report": False})


class Report(Observer):
    def round(self, record):
        if record.evaluated:  # `tune.report` calls `sys.exit` to stop the trial
            tune.report({"rounds": record.round + 1, "score": record.metrics["validation_accuracy"]})


def trainable(config):
    experiment = BASE.replace(training={"optimizer": {"lr": config["lr"]}})
    run(experiment, RUNS / tune.get_context().get_trial_id(), observers=[Report()], progress=False)


ray.init(num_cpus=1, include_dashboard=False)
scheduler = ASHAScheduler(time_attr="rounds", grace_period=5, max_t=20)
trials = tune.Tuner(
    trainable,
    param_space={"lr": tune.grid_search([0.3, 0.001])},
    tune_config=tune.TuneConfig(metric="score", mode="max", scheduler=scheduler, reuse_actors=True),
    run_config=tune.RunConfig(storage_path=str(RUNS), verbose=0),
).fit()
ray.shutdown()
for trial in trials:
    result = Result.open(RUNS / trial.metrics["trial_id"])
    print(f"lr {trial.config['lr']}: {result.state} after {result.rounds} rounds")
