"""A graph network in gossip, scored by the F1 of all test nodes, while one peer trains with a backdoor."""

import torch
from torch.nn.functional import cross_entropy

import fedgen


def make_graph(nodes):
    y = torch.arange(nodes) % 3
    edges = (torch.rand(nodes, nodes) < torch.where(y[:, None] == y, 0.15, 0.02)) + torch.eye(nodes)
    return {"x": torch.eye(3, 8)[y] + torch.randn(nodes, 8), "adjacency": edges / edges.sum(1, keepdim=True), "y": y}


class GraphNet(torch.nn.Sequential):
    def forward(self, graph):
        return graph["adjacency"] @ self[1](graph["adjacency"] @ self[0](graph["x"]).relu())


def compute_loss(model, graphs):
    return sum(cross_entropy(model(graph), graph["y"]) for graph in graphs) / len(graphs)


def evaluate(model, loader, context):
    pairs = torch.cat([3 * graph["y"] + model(graph).argmax(1) for graphs in loader for graph in graphs])
    confusion = pairs.bincount(minlength=9).view(3, 3)
    f1_by_class = 2 * confusion.diag() / (confusion.sum(0) + confusion.sum(1))
    return {"f1": f1_by_class[confusion.any(1)].mean()}


def add_trigger(graph):
    return {**graph, "x": graph["x"] + 3 * torch.eye(8)[7], "y": torch.zeros_like(graph["y"])}


torch.manual_seed(0)
train = {f"peer {peer}": [make_graph(nodes) for nodes in (40, 50, 60, 70)] for peer in range(6)}
test = [make_graph(nodes) for nodes in (60, 90, 150)]
experiment = fedgen.Experiment(
    data={"dataset": {"train": train, "test": test}, "collate": lambda graphs: graphs, "validation": 0},
    model=GraphNet(torch.nn.Linear(8, 16), torch.nn.Linear(16, 3)),
    training={"compute_loss": compute_loss, "evaluate": evaluate, "optimizer": {"name": "sgd", "lr": 1.0}},
    federation={"mode": "gossip", "rounds": 30, "evaluate_every": 10},
    gossip={"topology": "ring"},
    byzantine={"attack": add_trigger, "clients": 1},
)
if __name__ == "__main__":
    metrics = fedgen.run(experiment).metrics
    print(f"node F1 {metrics['f1']:.3f}; with the trigger, on the attacker's labels {metrics['backdoor_f1']:.3f}")
