"""Training and evaluation get the samples and tensors that a plain loop would."""

import weakref

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedgen
from fedgen.data.embedded.custom_encoder import join_batches
from fedgen.federation import Federation
from fedgen.federation.samples import load_dataset
from fedgen.lazy_samples import is_random
from fedgen.models.inspection.find_frozen import find_cacheable_layers
from fedgen.server.compare.reading import read_runs
from fedgen.server.compare.table import table_of


class Noisy(torch.utils.data.Dataset):
    def __init__(self, labels):
        self.labels = labels

    def __len__(self):
        return 12

    def __getitem__(self, index):
        return torch.rand(1, 4, 4), np.arange(index, index + self.labels) % 2


@pytest.mark.parametrize("labels", [1, 3])
def test_arrays_of_labels_keep_the_transforms_random(tiny, labels):
    data = load_dataset(tiny(data={"train": Noisy(labels), "test": Noisy(labels)})).dataset
    assert is_random(data.x)
    assert data.kind == ("classes" if labels == 1 else "labels")


def test_given_local_test_sets_have_their_clients_skew(tiny):
    images = TensorDataset(torch.rand(8, 1, 4, 4), torch.arange(8) % 2)
    data = {"train": [images] * 2, "test": [images] * 2, "feature_skew": "rotation", "validation": 0.0}
    federation = Federation(tiny(data=data | {"clients": 2, "partition": "natural"}, federation={"cohort": 1.0}))
    x, _, _ = federation.local_test_samples(torch.arange(2))
    assert torch.equal(x, federation.dataset.x)
    assert not torch.equal(x, federation.dataset.test_x)


def test_joining_embeddings_keeps_no_earlier_batch():
    alive = []

    def first_tokens():
        for number in range(4):
            assert sum(reference() is not None for reference in alive) <= 1
            tokens = torch.full((2, 5, 3), float(number))
            alive.append(weakref.ref(tokens))
            yield tokens[:, 0]

    assert join_batches(first_tokens(), 8)[:, 0].tolist() == [0, 0, 1, 1, 2, 2, 3, 3]


class Adapted(nn.Module):
    def __init__(self):
        super().__init__()
        self.base, self.adapter = nn.Linear(1024, 1024).requires_grad_(False), nn.Linear(1024, 1, bias=False)
        nn.init.zeros_(self.adapter.weight)

    def forward(self, x):
        hidden = self.base(x)
        hidden += self.adapter(x)
        return hidden


def test_the_cache_holds_a_frozen_output_from_before_changes_in_place():
    module, x = Adapted(), torch.rand(8, 1024)
    frozen = find_cacheable_layers(module, x, False, True)
    assert frozen.calls
    nn.init.ones_(module.adapter.weight)
    expected = module(x + 1)
    frozen.install(module, without_dropout=False)
    torch.testing.assert_close(module(x + 1), expected)


def relative_error(outputs, targets):
    return ((outputs - targets).abs() / targets).mean(1)


def regressor():
    return nn.Linear(4, 1)


@pytest.mark.ci
def test_padding_does_not_reach_a_loss_that_divides_by_its_targets(tiny, run_in):
    first, second = (TensorDataset(torch.rand(count, 4), 1 + torch.rand(count, 1)) for count in (5, 9))
    experiment = tiny(
        data={"train": [first, second], "test": first, "validation": 0.0, "clients": 2, "partition": "natural"},
        model={"name": regressor, "loss": relative_error, "metrics": []},
        federation={"cohort": 1.0},
    )
    losses = [
        run_in(experiment.replace(training={"engine": name}), name).metrics["loss"] for name in ("vmap", "sequential")
    ]
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)


def noisy():
    return Noisy(1), Noisy(1)


class AsFloats(nn.Module):
    def forward(self, x):
        return x.flatten(1).float()


TEXTS = {"name": "tokenised", "train": "texts.csv", "test": "texts.csv", "tokenizer": "byte_pairs", "length": 4}
TEXTS |= {"parameters": {"pairs": 0, "files": ["texts.csv:text"]}}


@pytest.mark.ci
@pytest.mark.parametrize("dataset", [f"{__name__}:noisy", TEXTS], ids=["transforms", "labels"])
def test_a_stored_run_on_encoded_data_keeps_its_samples(tiny, run_in, tmp_path, monkeypatch, dataset):
    (tmp_path / "texts.csv").write_text("text,category\n" + "".join(f"{n},{n % 3 + 8}\n" for n in range(30)))
    data = {"dataset": {"name": "encoded", "dataset": dataset, "encoder": f"{__name__}:AsFloats"}, "clients": 2}
    experiment = tiny(data=data, federation={"cohort": 1.0}, runtime={"data_dir": str(tmp_path)})
    with monkeypatch.context() as earlier:
        earlier.setattr("fedgen.data.torch_sets.imported._augments_labelled", lambda behaviour: False)
        earlier.setattr("fedgen.data.language.texts.are_numbers", lambda labels: False)
        earlier.setattr("fedgen.server.run.resuming.run_record.correction_names", list)
        folder = run_in(experiment).folder
        longer = run_in(experiment.replace(federation={"rounds": 3}), "longer")
    assert fedgen.resume(folder, rounds=3).sha256 == longer.sha256
    corrected = run_in(experiment.replace(federation={"rounds": 3}), "corrected").folder
    assert len(table_of(read_runs([folder, corrected])).rows) == 2
