"""Configures a run with Hydra and hydra_app.yaml: `python hydra_app.py --multirun training.optimizer.lr=0.01,0.03`.

It needs Hydra 1.4: `pip install 'hydra-core>=1.4.0rc3'`. A job that is started again in the same `hydra.run.dir`
continues its run.
"""

from pathlib import Path

import hydra
from hydra.core.hydra_config import HydraConfig

from fedgen import Experiment, run


@hydra.main(config_path=".", config_name="hydra_app", version_base=None)
def main(cfg):
    result = run(Experiment(**cfg), Path(HydraConfig.get().runtime.output_dir, "run"), resume=True)
    print(f"{result.rounds} rounds, validation accuracy {result.metrics['validation_accuracy']:.1%}")
    return result.metrics["validation_accuracy"]  # for Hydra's sweepers


if __name__ == "__main__":
    main()
