"""The fixed summation tree, and the placement of its groups and of gossip peers on nodes."""

from collections import Counter

import networkx as nx
import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import sparse

from fedgen.basics.tree_sum import Subtree, TreeSum
from fedgen.server.pools.placement import Volumes, assign_consecutive_to_nodes, partition_graph, split_into_subtrees


def pairwise(leaves):
    """The plain reference: neighbours are added level by level; None is a leaf that adds nothing."""
    while len(leaves) > 1:
        pairs = [[leaf for leaf in leaves[first : first + 2] if leaf is not None] for first in range(0, len(leaves), 2)]
        leaves = [pair[0] + pair[1] if len(pair) == 2 else next(iter(pair), None) for pair in pairs]
    return leaves[0]


@pytest.mark.ci
@given(st.lists(st.sampled_from([0, 1, 2, None]), min_size=1, max_size=40), st.randoms())
@settings(max_examples=100)
def test_any_placement_and_order_give_the_bits_of_the_pairwise_sum(nodes, random):
    values = torch.randn(len(nodes), 64, generator=torch.Generator().manual_seed(0)) * torch.logspace(-4, 4, 64)
    before = values.clone()
    on_node = [TreeSum(len(nodes)) for _ in range(3)]
    for leaf in random.sample(range(len(nodes)), len(nodes)):
        if nodes[leaf] is not None:
            on_node[nodes[leaf]].add(Subtree(0, leaf), values[leaf])
    whole = TreeSum(len(nodes))
    for tree in on_node:
        for subtree, value in tree.partial_sums.items():
            whole.add(subtree, value)
    expected = pairwise([None if node is None else value for node, value in zip(nodes, values, strict=True)])
    assert whole.total() is None if expected is None else torch.equal(whole.total(), expected)
    assert torch.equal(values, before)


def test_leaves_in_order_keep_few_sums():
    tree = TreeSum(1000)
    for leaf in range(1000):
        tree.add(Subtree(0, leaf), torch.ones(1))
        assert len(tree.partial_sums) <= 10
    assert tree.total() == 1000


@pytest.mark.ci
@given(st.lists(st.integers(1, 50), min_size=1, max_size=70), st.integers(1, 6), st.integers(1, 9))
@settings(max_examples=100)
def test_groups_cover_all_blocks_and_nodes_get_equal_shares(costs, workers, most):
    costs = np.array(costs)
    groups = [list(group.leaves(len(costs))) for group in split_into_subtrees(costs, workers, most)]
    assert sum(groups, []) == list(range(len(costs)))  # noqa: RUF017
    assert max(map(len, groups)) <= most
    of_groups = np.array([costs[group].sum() for group in groups])
    nodes = assign_consecutive_to_nodes(of_groups, [str(worker) for worker in range(workers)])
    assert nodes == sorted(nodes)
    for node in set(nodes):
        assert of_groups[np.array(nodes) == node].sum() <= costs.sum() / workers + of_groups.max()


def received(graph, nodes):
    """The plain count of what each node needs from others."""
    return {
        node: len({other for own in graph if nodes[own] == node for other in graph[own] if nodes[other] != node})
        for node in set(nodes)
    }


@pytest.mark.ci
@pytest.mark.parametrize(
    ("graph", "workers", "most"),
    [
        (nx.relabel_nodes(nx.cycle_graph(60), dict(enumerate(np.random.default_rng(0).permutation(60)))), "abcd", 2),
        (nx.convert_node_labels_to_integers(nx.grid_2d_graph(8, 8)), "abcd", 9),
        (nx.random_regular_graph(4, 128, seed=0), "abcdefghijklmnop", 17),  # 27 without placement
        (nx.cycle_graph(12), "abb", 2),
        (nx.path_graph(2), "abc", 1),
    ],
)
def test_neighbours_share_a_node(graph, workers, most):
    in_weights = sparse.csr_array(nx.to_scipy_sparse_array(graph, nodelist=range(len(graph))))
    nodes = partition_graph(in_weights, list(workers))
    assert Volumes(in_weights, dict(enumerate(nodes))).received == received(graph, nodes)
    assert max(received(graph, nodes).values()) <= most
    for node, count in Counter(workers).items():
        assert abs(nodes.count(node) - len(graph) * count / len(workers)) < 1
