"""pfl-research: federated averaging with its Gaussian mechanism, on users in memory; prints the test accuracy.

python -m benchmarks.peers.pfl_private WORK
"""
# mypy: disable-error-code="import-not-found,misc"

import asyncio
import json
import sys
from importlib.metadata import version
from time import process_time

import numpy as np
import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.algorithm.base import NNAlgorithmParams
from pfl.algorithm.federated_averaging import FederatedAveraging
from pfl.data.federated_dataset import FederatedDataset
from pfl.data.pytorch import PyTorchTensorDataset
from pfl.data.sampling import get_user_sampler
from pfl.hyperparam.base import NNEvalHyperParams, NNTrainHyperParams
from pfl.metrics import Weighted
from pfl.model.pytorch import PyTorchModel
from pfl.privacy.gaussian_mechanism import GaussianMechanism
from pfl.privacy.privacy_mechanism import CentrallyAppliedPrivacyMechanism
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import vector_to_parameters


def main(path: str) -> None:
    torch.set_num_threads(1)
    asyncio.set_event_loop(asyncio.new_event_loop())
    work = torch.load(path)
    torch.manual_seed(work["seed"])
    np.random.seed(work["seed"])
    module = nn.Sequential(nn.Flatten(), nn.Linear(work["test_x"][0].numel(), 10))
    vector_to_parameters(work["start"].clone(), module.parameters())
    module.loss = lambda x, y: cross_entropy(module(x), y)  # type: ignore[assignment]
    module.metrics = lambda x, y: {"loss": Weighted(0.0, 1)}  # type: ignore[assignment]
    model = PyTorchModel(module, torch.optim.SGD, torch.optim.SGD(module.parameters(), lr=1.0))
    users = [PyTorchTensorDataset(samples, user_id=str(name)) for name, samples in enumerate(work["clients"])]
    data = FederatedDataset(users.__getitem__, get_user_sampler("random", range(len(users))))
    noise = CentrallyAppliedPrivacyMechanism(GaussianMechanism(work["clip"], work["multiplier"]))
    training = NNTrainHyperParams(
        local_batch_size=work["batch_size"], local_num_epochs=1, local_learning_rate=work["lr"]
    )
    settings = NNAlgorithmParams(
        work["rounds"], evaluation_frequency=1 << 30, train_cohort_size=work["cohort"], val_cohort_size=0
    )
    began = process_time()
    FederatedAveraging().run(
        settings,
        SimulatedBackend(data, data, [noise]),
        model,
        training,
        NNEvalHyperParams(None),
        send_metrics_to_platform=False,
    )
    with torch.no_grad():
        right = module(work["test_x"]).argmax(1) == work["test_y"]
    found = {"accuracy": float(right.double().mean()), "seconds": process_time() - began, "version": version("pfl")}
    print(json.dumps(found), flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
