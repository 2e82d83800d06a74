"""Workloads of the sizes that papers use. Samples and weights are random, which changes no time."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Literal

import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedgen

CLASSES, TOKENS = 10, 30_000

Samples = TensorDataset | list[dict[str, Any]]


@dataclass(frozen=True)
class Workload:
    """In a round, `cohort` of the `clients` take `steps` steps each.

    `shape` is that of a sample, or the fewest and most tokens of a text. `build` makes the model. `tables` has
    further settings of fedgen, and `method` names the plain loop.
    """

    build: Callable[..., nn.Module] | None
    shape: tuple[int, ...]
    clients: int
    cohort: int
    steps: int
    batch_size: int
    optimizer: dict[str, Any] = field(default_factory=lambda: {"name": "sgd", "lr": 0.01})
    kind: Literal["images", "tokens", "texts", "chats"] = "images"
    method: str = "fedavg"
    tables: dict[str, dict[str, Any]] = field(default_factory=dict)

    def shrunk(self) -> Workload:
        """Return a form that the emulator computes in seconds: few clients, small batches, and narrow transformers."""
        is_text = self.kind in ("texts", "chats")
        build = partial(self.build, is_tiny=True) if self.build and is_text else self.build
        clients = {"flag": 7, "gossip": 6}.get(self.method, 2)
        shape = (8,) if self.kind == "tokens" else tuple(n // 8 + 2 for n in self.shape) if is_text else self.shape
        return replace(
            self, build=build, shape=shape, clients=clients, cohort=clients, steps=min(self.steps, 4), batch_size=2
        )

    def draw_samples(self, count: int, first_class: int = 0) -> Samples:
        """Short texts are the most frequent, as in real data."""
        if self.kind in ("images", "tokens"):
            x = torch.rand(count, *self.shape) if self.kind == "images" else torch.randint(80, (count, *self.shape))
            return TensorDataset(x, (first_class + torch.arange(count)) % CLASSES)
        lengths = [int(random.triangular(*self.shape, self.shape[0])) for _ in range(count)]
        texts = [torch.randint(5, TOKENS, (length,)).tolist() for length in lengths]
        return [{"input_ids": ids, "labels": ids if self.kind == "chats" else ids[0] % CLASSES} for ids in texts]

    def draw_clients(self) -> list[Samples]:
        torch.manual_seed(0)
        random.seed(0)
        count = self.steps * self.batch_size
        return [self.draw_samples(count, first_class=client * count) for client in range(self.clients)]

    def experiment(self, device: str, rounds: int, **training: Any) -> fedgen.Experiment:
        """Return fedgen's form of the workload, with its defaults. Only the last round is evaluated."""
        federation = {"rounds": rounds, "evaluate_every": rounds}
        tables: dict[str, dict[str, Any]] = {
            "data": {"train": self.draw_clients(), "test": self.draw_samples(32), "validation": 0},
            "model": {"name": self.build()} if self.build else {},
            "training": {"device": device, "batch_size": self.batch_size, "optimizer": self.optimizer, **training},
            "federation": federation if self.method == "gossip" else federation | {"cohort": self.cohort},
            "runtime": {"backend": "serial"},
            "tracking": {"report": False},
        }
        return fedgen.Experiment(
            **{name: tables.get(name, {}) | self.tables.get(name, {}) for name in tables | self.tables}
        )


def mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, CLASSES))


def two_convolutions(first: int, second: int, padding: int) -> list[nn.Module]:
    layers = [nn.Conv2d(1, first, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)]
    return [*layers, nn.Conv2d(first, second, 5, padding=padding), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()]


def cnn() -> nn.Module:
    return nn.Sequential(*two_convolutions(32, 64, 2), nn.Linear(3136, 512), nn.ReLU(), nn.Linear(512, CLASSES))


def lenet() -> nn.Module:
    dense = [nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, CLASSES)]
    return nn.Sequential(*two_convolutions(6, 16, 0), *dense)


def cnn_with_dropout() -> nn.Module:
    features = [nn.Conv2d(1, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Dropout(0.25)]
    dense = [nn.Linear(9216, 128), nn.ReLU(), nn.Dropout(0.5), nn.Linear(128, CLASSES)]
    return nn.Sequential(*features, nn.Flatten(), *dense)


def of_torchvision(name: str, **options: Any) -> nn.Module:
    from torchvision.models import get_model

    return get_model(name, num_classes=CLASSES, **options)


def resnet_with_groups() -> nn.Module:
    return of_torchvision("resnet18", norm_layer=partial(nn.GroupNorm, 2))


def resnet_for_cifar() -> nn.Module:
    net = of_torchvision("resnet18")
    net.conv1, net.maxpool = nn.Conv2d(3, 64, 3, 1, 1, bias=False), nn.Identity()
    return net


class Lstm(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(80, 8)
        self.lstm = nn.LSTM(8, 256, 2, batch_first=True)
        self.head = nn.Linear(256, CLASSES)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.head(self.lstm(self.embedding(tokens))[0][:, -1])


def with_lora(model: nn.Module, task: str, layers: tuple[str, ...]) -> nn.Module:
    import peft

    config = peft.LoraConfig(r=8, lora_alpha=16, target_modules=list(layers), task_type=task)
    return peft.get_peft_model(model, config) if layers else model


def roberta(lora: tuple[str, ...] = (), is_tiny: bool = False) -> nn.Module:
    import transformers

    sizes = {"num_hidden_layers": 2, "hidden_size": 24, "intermediate_size": 48} if is_tiny else {}
    config = transformers.RobertaConfig(num_labels=CLASSES, max_position_embeddings=514, **sizes)
    return with_lora(transformers.RobertaForSequenceClassification(config), "SEQ_CLS", lora)


def gpt2_with_lora(is_tiny: bool = False) -> nn.Module:
    import transformers

    sizes = {"n_layer": 2, "n_embd": 24} if is_tiny else {}
    return with_lora(
        transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, pad_token_id=1)), "CAUSAL_LM", ("c_attn",)
    )


def llama(sizes: tuple[int, ...], lora: tuple[str, ...] = (), is_tiny: bool = False) -> nn.Module:
    """Build a Llama on the GPU if there is one, as the host takes minutes for billions of weights.

    Frozen weights are bfloat16. Without LoRA all weights are trained, which fedgen does only in float32.
    """
    import transformers

    names = ("hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads", "num_key_value_heads")
    *sizes, vocabulary = (32, 64, 2, 2, 2, TOKENS) if is_tiny else sizes
    options = dict(zip(names, sizes, strict=True), vocab_size=vocabulary, pad_token_id=1, use_cache=False)
    dtype = torch.bfloat16 if lora else torch.float32
    with torch.device("cuda" if torch.cuda.is_available() and not is_tiny else "cpu"):
        model = transformers.AutoModelForCausalLM.from_config(transformers.LlamaConfig(**options), dtype=dtype)
    return with_lora(model, "CAUSAL_LM", lora)


LLAMA_SMALL = (896, 4864, 24, 14, 2, 151_936)  # the sizes of Qwen2.5-0.5B
LLAMA_1B = (2048, 5632, 22, 32, 4, 32_000)  # of TinyLlama
LLAMA_7B = (4096, 11_008, 32, 32, 32, 32_000)
QUERY_AND_VALUE = ("q_proj", "v_proj")

MOMENTUM, ADAM = {"name": "sgd", "lr": 0.01, "momentum": 0.9}, {"name": "adam", "lr": 1e-4}
DIGITS, CIFAR = (1, 28, 28), (3, 32, 32)
ATTACKERS = 3

SPSA = Workload(
    None, (8, 64), 8, 8, 1, 16, {"name": "sgd", "lr": 1e-6}, "chats", "spsa", {"training": {"method": "spsa"}}
)
FLAG = {"aggregation": {"rule": "flag"}, "byzantine": {"clients": ATTACKERS, "attack": "alie"}}
GOSSIP = {"federation": {"mode": "gossip"}, "aggregation": {"wrappers": ["variance_correction"]}}
FEDSYN = {
    "model": {"name": "gan", "networks": "dcgan32"},
    "training": {"method": {"name": "fedsyn", "replay": 0.0, "judged": 64}},
}

WORKLOADS = {
    "mlp": Workload(mlp, (784,), 1000, 100, 6, 10),
    "cnn": Workload(cnn, DIGITS, 100, 20, 10, 50),
    "cnn_dropout": Workload(cnn_with_dropout, DIGITS, 200, 20, 10, 20),
    "resnet_groups": Workload(resnet_with_groups, CIFAR, 500, 20, 5, 20),
    "resnet_cifar": Workload(resnet_for_cifar, CIFAR, 100, 10, 10, 50, MOMENTUM),
    "mobilenet": Workload(partial(of_torchvision, "mobilenet_v2"), CIFAR, 100, 10, 10, 32, MOMENTUM),
    "lstm": Workload(Lstm, (80,), 100, 10, 20, 10, kind="tokens"),
    "roberta_lora": Workload(partial(roberta, ("query", "value")), (8, 64), 20, 8, 5, 32, ADAM, "texts"),
    "roberta": Workload(roberta, (8, 64), 20, 8, 5, 32, ADAM, "texts"),
    "gpt2_lora": Workload(gpt2_with_lora, (20, 128), 20, 4, 10, 8, ADAM, "chats"),
    "small_llama_lora": Workload(partial(llama, LLAMA_SMALL, QUERY_AND_VALUE), (60, 300), 20, 4, 5, 4, ADAM, "chats"),
    "llama_7b_lora": Workload(partial(llama, LLAMA_7B, QUERY_AND_VALUE), (60, 512), 20, 2, 5, 8, ADAM, "chats"),
    "spsa_1b": replace(SPSA, build=partial(llama, LLAMA_1B)),
    "spsa_7b": replace(SPSA, build=partial(llama, LLAMA_7B)),
    "flag": Workload(resnet_with_groups, CIFAR, 15, 15, 1, 128, method="flag", tables=FLAG),
    "gossip": Workload(lenet, DIGITS, 50, 50, 5, 32, method="gossip", tables=GOSSIP),
    "fedsyn": Workload(None, CIFAR, 5, 5, 20, 64, {"name": "adam", "lr": 3e-4}, method="fedsyn", tables=FEDSYN),
}
