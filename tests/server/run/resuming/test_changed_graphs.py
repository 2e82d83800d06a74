"""A resume notices changes in samples that are callable, as the graphs of PyTorch Geometric are."""

from hashlib import sha256

import torch

from fedgen.data.torch_sets.custom_samples import custom_dataset
from fedgen.data.torch_sets.splits import splits_of
from fedgen.server.run.resuming.code_changes import ALL_SAMPLES, CodeChanges, all_samples_record, compare_samples


class Graph:
    def __init__(self, value):
        self.x = torch.full((3,), value)

    def __call__(self):
        yield "x", self.x


def graphs(value):
    splits = splits_of("graphs", {"train": [Graph(0), Graph(value)], "test": [Graph(0)]}, 3)
    return custom_dataset("graphs", splits, lambda: splits, None)


def test_a_changed_graph_is_noticed():
    record = {"sha256": graphs(1).sha256, **all_samples_record(graphs(1))}
    assert compare_samples(record, graphs(1)) == CodeChanges()
    assert compare_samples(record, graphs(2)).changed == {"graphs"}


def test_a_hash_of_earlier_versions_gives_only_a_warning():
    changes = compare_samples({"sha256": graphs(1).sha256, ALL_SAMPLES: sha256().hexdigest()}, graphs(1))
    assert changes.unknown
    assert not changes.changed
