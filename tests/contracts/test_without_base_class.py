"""A component needs no base class."""

import pytest
import torch

from fedgen import aggregate
from fedgen.contracts import Aggregation
from fedgen.rows import Combine


class Medoid:
    """A rule without a base class."""

    linear = False

    def minimum(self, f):
        return 2 * f + 1

    def aggregate(self, updates, weights, context):
        rows = updates.collect()
        coefficients = torch.eye(len(rows), dtype=torch.float64)[torch.cdist(rows, rows).sum(1).argmin()]
        return Aggregation(updates.map(Combine(coefficients[None])).collect()[0], coefficients)


def test_a_rule_without_a_base_class_works_in_a_wrapper():
    nearest = aggregate([[0.0], [1.0], [2.0], [4.0], [1e9]], f"{__name__}:Medoid", f=1, wrappers=["nnm"])
    assert nearest.coefficients is not None
    assert nearest.aggregate.tolist() == pytest.approx([1.75])
