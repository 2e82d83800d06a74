"""The user's graph: networkx graphs, mixing matrices and functions of the round, with their notes and refusals."""

import networkx as nx
import numpy as np
import pytest
import torch
from scipy import sparse
from torch import nn
from torch.utils.data import TensorDataset

from fedgen import Experiment, SettingError, resume, run
from fedgen.federation import Federation
from fedgen.federation.notes.gossip_notes import gossip_notes
from fedgen.network.topology.graph import Graph
from fedgen.network.topology.graph_file import File
from fedgen.network.topology.round_graphs import network_of

NAMES = ["zurich", "basel", "geneva", "bern"]
MATRIX = np.array([[0.5, 0.3, 0.2, 0], [0.1, 0.9, 0, 0], [0, 0.25, 0.25, 0.5], [0.6, 0, 0, 0.4]])
STAR = np.array([[3, 1, 1, 1], [3, 3, 0, 0], [3, 0, 3, 0], [3, 0, 0, 3]]) / 6
WEIGHTED = [(0, 1, 0.1), (1, 2, 0.2), (2, 3, 0.3)]
OF_WEIGHTS = np.array([[0.9, 0.1, 0, 0], [0.1, 0.7, 0.2, 0], [0, 0.2, 0.5, 0.3], [0, 0, 0.3, 0.7]])


def mark(model, loader, context):
    """Set the client's own weight to 1 in round 0, so that the peers' models are the rows of the mixing matrix."""
    if context.round == 0:
        model.weight.data[0] = next(iter(loader))[0][0]


def zeros():
    model = nn.Linear(4, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


def marked(topology, rounds=1, names=NAMES, **gossip):
    rows = torch.eye(4)
    train = {name: TensorDataset(row[None], torch.zeros(1)) for name, row in zip(names, rows, strict=True)}
    return Experiment(
        data={"train": train, "test": TensorDataset(rows, torch.linspace(0, 1, 4)), "validation": 0},
        model={"name": zeros, "loss": "mean_squared_error", "metrics": ["absolute_error"]},
        training={"fit": mark},
        federation={"mode": "gossip", "rounds": rounds},
        gossip={"topology": topology, "seed_agreement": True, **gossip},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def mixing_of(result):
    return torch.cat([result.model(client=name).weight.detach() for name in NAMES]).numpy()


def weighted(edges, kind=nx.Graph):
    graph = kind()
    graph.add_weighted_edges_from(edges)
    return graph


@pytest.mark.release
@pytest.mark.parametrize(
    ("topology", "gossip", "expected"),
    [
        (nx.star_graph(3), {}, STAR),
        (nx.star_graph(NAMES), {}, STAR),
        (nx.star_graph(3), {"mixing": "average"}, (STAR > 0) / (STAR > 0).sum(1, keepdims=True)),
        (weighted(WEIGHTED), {"mixing": "given"}, OF_WEIGHTS),
        (weighted(WEIGHTED, nx.DiGraph), {"mixing": "given", "protocol": "push_pull"}, OF_WEIGHTS),
        (nx.from_numpy_array(MATRIX.T, create_using=nx.DiGraph), {"mixing": "given"}, MATRIX),
        (MATRIX, {}, MATRIX),
        (MATRIX.tolist(), {}, MATRIX),
        (torch.from_numpy(MATRIX).float(), {}, MATRIX),
        (sparse.csr_matrix(MATRIX), {"mixing": "given"}, MATRIX),
    ],
)
def test_peers_mix_as_the_user_says(topology, gossip, expected, run_in):
    np.testing.assert_allclose(mixing_of(run_in(marked(topology, **gossip))), expected, atol=1e-6)


@pytest.mark.ci
@pytest.mark.parametrize("backend", ["serial", "processes"])
def test_a_function_gives_a_graph_or_a_matrix_for_each_round(backend, tmp_path):
    turns = [nx.star_graph(NAMES), MATRIX, nx.Graph([(0, 1)])]
    experiment = marked(lambda round: turns[round], rounds=2).replace(runtime={"backend": backend})
    run(experiment, tmp_path / "run")
    assert marked(lambda round: turns[round], rounds=2).gossip == experiment.gossip
    pair = np.array([[0.5, 0.5, 0, 0], [0.5, 0.5, 0, 0], [0, 0, 1, 0], [0, 0, 0, 1]])
    np.testing.assert_allclose(mixing_of(resume(tmp_path / "run", rounds=3)), pair @ MATRIX @ STAR, atol=1e-6)


@pytest.mark.ci
def test_an_experiment_keeps_the_graph_that_it_was_given():
    graph = nx.star_graph(3)
    experiment = marked(graph)
    graph.add_edge(1, 2)
    assert marked(graph).identity != experiment.identity == marked(nx.star_graph(3)).identity
    np.testing.assert_allclose(Federation(experiment).network.matrix(0).toarray(), STAR)


@pytest.mark.ci
@pytest.mark.parametrize("data", [True, ["weight"]])
def test_a_file_is_matched_by_name_and_may_give_the_weights(data, tmp_path):
    nx.write_edgelist(nx.relabel_nodes(weighted(WEIGHTED), dict(enumerate(NAMES))), tmp_path / "graph.txt", data=data)
    topology = {"name": "file", "path": str(tmp_path / "graph.txt")}
    federation = Federation(marked(topology, mixing="given"))
    np.testing.assert_allclose(federation.network.matrix(0).toarray(), OF_WEIGHTS)
    assert gossip_notes(federation) == []
    earlier = Federation(marked({**topology, "match_names": False}, mixing="given")).network.matrix(0).toarray()
    np.testing.assert_allclose(earlier, OF_WEIGHTS[np.ix_(np.argsort(NAMES), np.argsort(NAMES))])


@pytest.mark.ci
def test_the_plain_average_counts_the_messages_that_arrive(run_in):
    mixing = mixing_of(run_in(marked("complete", mixing="average").replace(faults={"loss": 0.5})))
    assert (mixing == 0).any()
    np.testing.assert_allclose(mixing, (mixing > 0) / (mixing > 0).sum(1, keepdims=True), atol=1e-6)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("topology", "gossip", "words"),
    [
        (MATRIX.T, {}, "transpose the matrix"),
        (2 * MATRIX, {}, "sum to 2 instead of 1"),
        (2 * MATRIX - np.eye(4), {}, "at least 0"),
        (MATRIX * np.nan, {}, "finite"),
        (np.eye(4), {}, "disconnected"),
        (np.eye(3), {}, r"shape \[3, 3\]"),
        (list(nx.cycle_graph(4).edges), {}, "edges = "),
        (MATRIX, {"self_weight": 0.3}, "self_weight cannot be used with a matrix"),
        (nx.cycle_graph(5), {}, "5 nodes"),
        (nx.cycle_graph(4), {"mixing": "given"}, "`weight` of every edge"),
        (weighted([(0, 1, 1), (1, 2, 2), (2, 3, 1)]), {"mixing": "given"}, "sum to 3"),
        (lambda round: None, {}, "not NoneType"),
        (lambda: nx.cycle_graph(4), {}, "takes the number of the round"),
    ],
)
def test_an_invalid_topology_is_refused(topology, gossip, words, run_in):
    with pytest.raises(SettingError, match=words):
        run_in(marked(topology, **gossip))


@pytest.mark.parametrize(
    ("topology", "gossip", "words"),
    [
        (weighted(WEIGHTED), {}, "edge weights of gossip.topology are unused"),
        (nx.star_graph(NAMES), {}, "peer zurich count 50 % instead of 25 %"),
        (nx.cycle_graph(["zuerich", *NAMES[1:]]), {}, "a node 'zuerich'"),
        ("ring", {"seed_agreement": False}, "all peers start from the same initial weights"),
        (nx.star_graph(NAMES), {"mixing": "metropolis_hastings"}, None),
        (weighted(WEIGHTED), {"mixing": "given"}, None),
    ],
)
def test_a_note_says_what_differs_from_the_settings(topology, gossip, words):
    notes = gossip_notes(Federation(marked(topology, **gossip)))
    assert [words in note for note in notes] == ([True] if words else [])


@pytest.mark.ci
def test_a_note_names_a_numeric_node_that_is_no_client():
    names = ["40", "30", "20", "10"]
    (note,) = gossip_notes(Federation(marked(nx.cycle_graph([10, 20, 30, 41]), names=names)))
    assert "a node '41'" in note
    assert gossip_notes(Federation(marked(nx.cycle_graph([1, 2, 3, 4]), names=names))) == []


@pytest.mark.parametrize(
    ("names", "later", "missing"),
    [(["1", "2", "3", "4"], nx.Graph([(1, 2)]), "3"), (NAMES, nx.cycle_graph(["zuerich", *NAMES[1:]]), "zurich")],
)
def test_a_later_round_cannot_connect_other_clients_than_it_names(names, later, missing):
    turns = [nx.cycle_graph(names), later, nx.cycle_graph(4), nx.Graph([(0, 1)])]
    network = Federation(marked(lambda round: turns[round], names=names)).network
    assert [network.graph(round).inbox(0).tolist() for round in (0, 2, 3)] == [[1, 3], [1, 3], [1]]
    with pytest.raises(SettingError, match=f"in round 1, .* no node '{missing}'"):
        network.graph(1)


@pytest.mark.ci
def test_the_labels_of_a_data_frame_are_not_ignored():
    pandas = pytest.importorskip("pandas")
    np.testing.assert_allclose(Federation(marked(pandas.DataFrame(MATRIX))).network.matrix(0).toarray(), MATRIX)
    with pytest.raises(SettingError, match="table with labels"):
        Federation(marked(pandas.DataFrame(MATRIX, sorted(NAMES), sorted(NAMES)))).network.matrix(0)


def test_numbers_in_the_names_of_nodes_are_sorted_by_value(tiny):
    graphs = nx.path_graph(12), nx.path_graph([f"client_{number}" for number in range(12)])
    networks = [network_of(tiny(federation={"mode": "gossip"}, gossip={"topology": graph})) for graph in graphs]
    assert networks[0].graph(0).sha256 == networks[1].graph(0).sha256


@pytest.mark.parametrize("text", ["3\n0 1\n1 2\n", "3\n1 2\n2 3\n", "3\n0 1 0.5\n1 2 0.5\n"])
def test_an_edge_list_may_begin_with_the_number_of_nodes(text, tmp_path):
    (tmp_path / "path.edges").write_text(text)
    assert sorted(File(path=str(tmp_path / "path.edges")).labelled(3).edges) == [(0, 1), (1, 2)]


def test_a_dictionary_of_keys_is_a_matrix(tiny):
    matrix = np.full((12, 12), 1 / 12)
    experiment = tiny(federation={"mode": "gossip"}, gossip={"topology": sparse.dok_matrix(matrix)})
    np.testing.assert_allclose(network_of(experiment).matrix(0).toarray(), matrix)


def test_weights_that_sum_to_one_for_each_sender_get_the_advice_to_reverse_the_edges():
    graph = nx.stochastic_graph(nx.star_graph(3).to_directed())
    with pytest.raises(SettingError, match="reverse the edges"):
        Graph.of_weighted(graph, 4)
    assert Graph.of_weighted(graph.reverse(), 4).given.sum(1) == pytest.approx(1)
