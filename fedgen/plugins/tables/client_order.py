"""Numbers the clients of a table."""

from collections.abc import Sequence
from dataclasses import replace

import torch

from fedgen.contracts.dataset import Dataset
from fedgen.files.categories import natural_order, reading


def with_ordered_clients(dataset: Dataset, listed: Sequence[str]) -> Dataset:
    """Number the clients as they are `listed`, or without a list, with 2 before 10."""
    dataset = replace(dataset, orders_columns_naturally=True)
    if dataset.client is None:
        return dataset
    positions = {reading(name): position for position, name in enumerate(listed)}  # a table normalises its cells
    names = sorted(dataset.clients, key=lambda name: (positions.get(reading(name), 0), natural_order(name)))
    number_of = {name: number for number, name in enumerate(names)}
    new_numbers = torch.tensor([*(number_of[name] for name in dataset.clients), -1])  # the owner -1 means none
    test_owner = None if dataset.test_owner is None else new_numbers[dataset.test_owner]
    return replace(dataset, clients=tuple(names), client=new_numbers[dataset.client], test_owner=test_owner)
