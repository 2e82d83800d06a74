"""A Flower app that tests copy into a folder. Each client pulls the weights towards a target of its own."""

import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

client, server, surveyor, by_hand = ClientApp(), ServerApp(), ServerApp(), ServerApp()
partitions = []  # cached, as apps cache their data


def trained(weights, context):
    partitions.append(context.node_config["num-partitions"])
    assert partitions[0] == partitions[-1]
    seen = context.state.setdefault("seen", MetricRecord({"calls": 0}))
    seen["calls"] += 1
    target = 1 + 0.01 * context.node_config["partition-id"] + context.run_config["noise"] * np.random.rand()
    return weights + context.run_config["solver.rate"] * (target - weights)


def accuracy(weights):
    return float(max(0, 1 - np.abs(weights - 1).max()))


def reply(message, arrays=None, **metrics):
    content = RecordDict({"metrics": MetricRecord({"num-examples": 5, **metrics})})
    if arrays:
        content["arrays"] = ArrayRecord({name: Array(value) for name, value in arrays.items()})
    return Message(content, reply_to=message)


@client.train()
def train(message, context):
    arrays = message.content.pop("arrays")  # no other node may notice
    weights, fault = trained(arrays["w"].numpy(), context), context.run_config["fault"]
    if fault == "trees":
        return reply(message, {"w": np.frombuffer(b"tree", np.uint8)})
    if fault == "bytes":
        return Message(RecordDict({"model": ConfigRecord({"trees": b"tree", "AUC": 0.5})}), reply_to=message)
    if context.node_config["partition-id"] == 1 or fault == "all":
        if fault == "error":
            return Message(Error(0, "no data"), reply_to=message)
        if fault == "exit":
            sys.exit("no data")
        if fault in ("exception", "all"):
            raise ValueError("no data")
        weights = weights * (np.nan if fault == "nan" else 1)
    statistic = {"norm.running_mean": arrays["norm.running_mean"].numpy() + 1}
    return reply(message, {"w": weights, **statistic}, calls=context.state["seen"]["calls"])


@client.evaluate()
def evaluate(message, context):
    weights = message.content["arrays"]["w"].numpy()
    return reply(message, eval_acc=accuracy(weights), gap=float(np.abs(weights - 1).max()))


@client.query()
def query(message, context):
    return reply(message, number=context.node_config["partition-id"])


def start(grid, config):
    arrays = ArrayRecord({name: Array(np.zeros(2, np.float32)) for name in ("w", "norm.running_mean", "private")})
    strategy = FedAvg(fraction_train=config["fraction"], min_available_nodes=config["nodes"])
    return strategy.start(
        grid,
        arrays,
        config["num-server-rounds"],
        train_config=ConfigRecord(),
        evaluate_fn=lambda round, arrays: MetricRecord({"gap": float(round)}),
    )


@server.main()
def main(grid, context):
    start(grid, context.run_config)


@surveyor.main()
def survey(grid, context):
    for _ in range(3):
        ids = [
            each for node in grid.get_node_ids() for each in grid.push_messages([Message(RecordDict(), node, "query")])
        ]
        assert [each.metadata.reply_to_message_id for each in grid.pull_messages(ids)] == ids


@by_hand.main()
def send_one_by_one(grid, context):
    """Has no strategy, sends from threads, evaluates before it trains, and ends with sys.exit."""

    def ask(kind, weights):
        content = RecordDict({"arrays": ArrayRecord({"w": Array(weights), "norm.running_mean": Array(weights)})})
        with ThreadPoolExecutor(3) as threads:
            sent = threads.map(lambda node: grid.send_and_receive([Message(content, node, kind)]), grid.get_node_ids())
            return [each.content for (each,) in sent]

    weights = np.zeros(2, np.float32)
    ask("evaluate", weights)
    for _ in range(context.run_config["num-server-rounds"]):
        weights = np.mean(
            [each["arrays"]["w"].numpy() for each in ask("train", weights) if "arrays" in each] or [weights], 0
        )
        ask("evaluate", weights)
    sys.exit()


class Client(NumPyClient):
    def __init__(self, context):
        self.own = context

    def get_parameters(self, config):
        return [np.zeros(2, np.float32)]

    def fit(self, parameters, config):
        return [trained(parameters[0], self.own)], 5, {"calls": self.own.state["seen"]["calls"]}

    def evaluate(self, parameters, config):
        return 0.5, 5, {"eval_acc": accuracy(parameters[0])}


class Waiting(LegacyFedAvg):
    def initialize_parameters(self, client_manager):
        client_manager.wait_for(2)  # before Flower has registered any node


def server_fn(context):
    strategy = Waiting(min_available_clients=context.run_config["nodes"])
    return ServerAppComponents(strategy=strategy, config=ServerConfig(context.run_config["num-server-rounds"]))


legacy_client, legacy_server = ClientApp(lambda context: Client(context).to_client()), ServerApp(server_fn=server_fn)
masked_client = ClientApp(lambda context: Client(context).to_client(), mods=[secaggplus_mod])


class KeepsItsModel(FedAvg):
    held = None

    def configure_train(self, server_round, arrays, config, grid):
        return super().configure_train(server_round, self.held or arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        self.held, metrics = super().aggregate_train(server_round, replies)
        return None, metrics


keeper = ServerApp()


@keeper.main()
def keep(grid, context):
    arrays = ArrayRecord({name: Array(np.zeros(2, np.float32)) for name in ("w", "norm.running_mean")})
    KeepsItsModel(fraction_evaluate=0.0).start(grid, arrays, num_rounds=2)
