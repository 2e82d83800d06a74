"""Tunes the learning rate with Optuna, which prunes a trial between the stages of a resumed run.

It needs `pip install optuna`.
"""

import optuna

from fedgen import Experiment, Result, run

BASE = Experiment(data={"clients": 10}, training={"optimizer": "adam"}, tracking={"report": False})


def objective(trial):
    lr = trial.suggest_float("lr", 1e-4, 1.0, log=True)
    for rounds in (5, 20):
        stage = BASE.replace(training={"optimizer": {"lr": lr}}, federation={"rounds": rounds})
        result = run(stage, f"runs/{trial.study.study_name}/{trial.number}", resume=True, progress=False)
        trial.report(result.metrics["validation_accuracy"], rounds)
        if result.state != "completed" or trial.should_prune():
            raise optuna.TrialPruned
    return result.metrics["validation_accuracy"]


sampler, pruner = optuna.samplers.TPESampler(seed=0), optuna.pruners.MedianPruner(n_startup_trials=2)
study = optuna.create_study(direction="maximize", sampler=sampler, pruner=pruner)  # with a new name each time
study.optimize(objective, n_trials=6)
pruned = study.get_trials(states=[optuna.trial.TrialState.PRUNED])
best = Result.open(f"runs/{study.study_name}/{study.best_trial.number}")
print(f"{len(pruned)} trials pruned, test accuracy {best.metrics['accuracy']:.1%}")
