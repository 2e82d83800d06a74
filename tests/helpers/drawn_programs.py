"""A grammar of PyTorch programs: targets with their losses, inputs, layers, state, optimisers and splits."""

import copy
import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import Dataset, Subset, TensorDataset

WIDTH, TOKENS, VOCABULARY = 6, 5, 9


def per_sample(outputs, y):
    return functional.cross_entropy(outputs, y, reduction="none")


def from_one_in_place(outputs, y):
    y -= 1
    return per_sample(outputs, y)


def hinge(outputs, y):
    return (1 - y * outputs[:, 0]).relu()


def scaled_error(outputs, y, scale=1.0):
    return (outputs[:, 0] * scale - y) ** 2


def destructive(outputs, y):
    return outputs.zero_().reshape(len(y), -1).sum(1) + y.zero_().reshape(len(y), -1).sum(1)


def accuracy(outputs, y, shift=0, ignored=None):
    counted = torch.ones_like(y, dtype=torch.bool) if ignored is None else y != ignored
    return (outputs.argmax(-1) + shift == y)[counted].float().mean()


def sign_accuracy(outputs, y):
    return ((outputs[:, 0] > 0) == (y > 0)).float().mean()


def absolute_error(outputs, y):
    return (outputs[:, 0] - y).abs().mean()


@dataclass(frozen=True)
class Task:
    """Targets, the setting `model.loss`, and the loss and metrics of a batch in plain torch.

    `finish` is the module's last operation. fedgen `converts` labels from 1, and only the test set has `only_tested`.
    """

    labels: tuple
    outputs: int
    setting: object
    loss: Callable
    metrics: dict = field(default_factory=dict)
    shape: tuple = ()
    converts: bool = False
    dtype: torch.dtype | None = None
    finish: Callable = lambda outputs: outputs
    only_tested: tuple = ()


def of_classes(labels, outputs, **options):
    loss = nn.CrossEntropyLoss(**options)
    return Task(labels, outputs, loss, loss, {"accuracy": partial(accuracy, ignored=options.get("ignore_index"))})


def of_one_output(labels, loss, **metrics):
    return Task(labels, 1, loss, lambda outputs, y: loss(outputs[:, 0], y.float()), metrics)


def of_function(labels, outputs, function, **metrics):
    return Task(labels, outputs, function, lambda *pair: function(*pair).mean(), metrics)


def of_tokens(padding):
    loss = nn.CrossEntropyLoss(ignore_index=padding)

    def of_batch(outputs, y):
        return loss(outputs.transpose(1, 2), y)

    metrics = {"token_accuracy": partial(accuracy, ignored=padding), "perplexity": lambda *pair: of_batch(*pair).exp()}
    return Task((padding, 1, 2, 3), 4, loss, of_batch, metrics, (TOKENS,))


def of_masks(marker):
    loss = nn.CrossEntropyLoss(ignore_index=marker)
    return Task((0, 1, 2, marker), 3, loss, loss, shape=(4, 4), finish=lambda outputs: outputs.view(-1, 3, 4, 4))


def of_any_integers(outputs, y):
    return per_sample(outputs, y.long())


def of_column(loss, labels):
    return Task(labels, 1, loss, lambda outputs, y: loss(outputs, y.float()), shape=(1,))


TASKS = {
    "default loss": Task((0, 1, 2), 3, "cross_entropy", functional.cross_entropy, {"accuracy": accuracy}),
    "gaps": Task((0, 2, 5), 7, "cross_entropy", functional.cross_entropy, {"accuracy": accuracy}),
    "from 1": of_classes((1, 2, 3), 4),
    "from 1 without an output for 0": Task(
        (1, 2, 3),
        3,
        "cross_entropy",
        lambda outputs, y: functional.cross_entropy(outputs, y - 1),
        {"accuracy": partial(accuracy, shift=1)},
        converts=True,
    ),
    "a class only in the test set": replace(of_classes((0, 2, 3), 5), only_tested=(1, 4)),
    "log-probabilities": Task(
        (1, 2, 4), 5, nn.NLLLoss(), nn.NLLLoss(), {"accuracy": accuracy}, finish=lambda each: each.log_softmax(1)
    ),
    "probabilities": Task((0.0, 1.0), 1, nn.BCELoss(), nn.BCELoss(), finish=lambda each: each[:, 0].sigmoid()),
    **{
        f"labels of {dtype}": replace(of_function((1, 2, 4), 5, of_any_integers, accuracy=accuracy), dtype=dtype)
        for dtype in (torch.uint8, torch.int32)
    },
    "booleans": of_one_output((False, True), nn.BCEWithLogitsLoss(), accuracy=sign_accuracy),
    "a column of counts": of_column(nn.MSELoss(), (2, 3, 6)),
    "a column of labels": of_column(nn.BCEWithLogitsLoss(), (0, 1)),
    "rows of counts": Task((0, 2, 5), 3, nn.L1Loss(), lambda outputs, y: (outputs - y).abs().mean(), shape=(3,)),
    **{f"masks with {marker}": of_masks(marker) for marker in (255, -1)},
    "smoothed": of_classes((0, 1, 3), 4, label_smoothing=0.1),
    "weighted": of_classes((0, 2, 3), 4, weight=torch.tensor([1.0, 5.0, 2.0, 0.5])),
    "summed": of_classes((0, 1, 2), 3, reduction="sum"),
    **{f"ignores {marker}": of_classes((0, 1, 2, marker), 3, ignore_index=marker) for marker in (-1, -100, 255)},
    "ignores a class": of_classes((0, 1, 2), 3, ignore_index=0),
    "function": of_function((0, 2, 3), 5, per_sample, accuracy=accuracy),
    "function in place": of_function((1, 2, 3), 3, from_one_in_place),
    "one logit": of_one_output((0, 1), nn.BCEWithLogitsLoss(), accuracy=sign_accuracy),
    "one logit, floats": of_one_output((0.0, 1.0), nn.BCEWithLogitsLoss(), accuracy=sign_accuracy),
    "signs": of_one_output((-1, 1), nn.SoftMarginLoss()),
    "hinge": of_function((-1, 1), 1, hinge),
    "counts": of_one_output((1, 2, 4, 7), nn.MSELoss(), absolute_error=absolute_error),
    "counts from 0": of_one_output((0, 1, 2, 3), nn.L1Loss(), absolute_error=absolute_error),
    "numbers": of_one_output((-0.5, 0.25, 1.5), nn.HuberLoss(), absolute_error=absolute_error),
    "settings": Task(
        (-2, 0, 3), 1, {"name": scaled_error, "scale": 0.5}, lambda *pair: scaled_error(*pair, 0.5).mean()
    ),
    "several labels": Task((0.0, 1.0), 3, nn.BCEWithLogitsLoss(), nn.BCEWithLogitsLoss(), shape=(3,)),
    **{f"tokens with padding {padding}": of_tokens(padding) for padding in (0, -100)},
}

INPUTS = {
    "vectors": lambda count: torch.randn(count, 4),
    "doubles": lambda count: torch.randn(count, 4, dtype=torch.float64),
    "images": lambda count: torch.rand(count, 1, 4, 4),
    "bytes": lambda count: torch.randint(256, (count, 1, 4, 4), dtype=torch.uint8),
    "bytes with channels last": lambda count: torch.randint(256, (count, 4, 4, 3), dtype=torch.uint8),
    "tokens": lambda count: torch.randint(VOCABULARY, (count, TOKENS)),
}


class Encoder(nn.Module):
    """Converts raw inputs as a user's module would, to features [b, WIDTH]."""

    def __init__(self, inputs, in_place):
        super().__init__()
        self.inputs, self.in_place = inputs, in_place
        if inputs == "tokens":
            attention = nn.TransformerEncoderLayer(WIDTH, 2, 8, dropout=0.0, batch_first=True)
            self.layers = nn.Sequential(nn.Embedding(VOCABULARY, WIDTH), attention)
        elif inputs in ("vectors", "doubles"):
            self.layers = nn.Linear(4, WIDTH)
        else:
            self.layers = nn.Conv2d(3 if inputs.endswith("last") else 1, WIDTH, 3)

    def forward(self, x):
        if self.in_place:
            x = x.mul_(0.5) if x.is_floating_point() else x.floor_divide_(2)
        if self.inputs == "tokens":
            return self.layers(x).mean(1)
        x = x.permute(0, 3, 1, 2) if self.inputs.endswith("last") else x
        features = self.layers(x / 255 if self.inputs.startswith("bytes") else x.float())
        return features if features.dim() == 2 else features.mean((2, 3))


class Tracking(nn.Module):
    """Adds an offset that is a buffer or a plain attribute, which training may change."""

    def __init__(self, how):
        super().__init__()
        self.how, self.calls = how, 0
        self.register_buffer("offset", torch.rand(1 if how == "resized" else WIDTH), persistent=how != "unsaved")

    def forward(self, x):
        mean = x.detach().mean(0)
        if self.training and self.how == "average":
            self.offset.lerp_(-mean, 0.3)
        elif self.training and self.how in ("replaced", "resized"):
            self.offset = -mean
        elif self.training and self.how == "attribute":
            self.calls += 1
        return x + self.offset + 0.1 * self.calls


class Teacher(nn.Module):
    def __init__(self):
        super().__init__()
        self.student = nn.Linear(WIDTH, WIDTH)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def forward(self, x):
        if self.training:
            for average, weight in zip(self.teacher.parameters(), self.student.parameters(), strict=True):
                average.data.lerp_(weight.data, 0.5)
        return self.student(x) + self.teacher(x)


STATES = {
    "none": nn.Identity,
    "batch norm": lambda: nn.BatchNorm1d(WIDTH, eps=0.1),
    "weight norm": lambda: nn.utils.parametrizations.weight_norm(nn.Linear(WIDTH, WIDTH)),
    "teacher": Teacher,
    **{how: partial(Tracking, how) for how in ("constant", "unsaved", "average", "replaced", "attribute", "resized")},
}

WEIGHTS = ("plain", "frozen", "tied", "shared layer", "unused", "routed")


class Net(nn.Module):
    def __init__(self, program):
        super().__init__()
        task, self.weights = TASKS[program.task], program.weights
        self.shape = (*task.shape, task.outputs) if task.shape in ((TOKENS,), (4, 4)) else (task.outputs,)
        self.finish = task.finish
        self.encoder = Encoder(program.inputs, "input" in program.in_place).requires_grad_(self.weights != "frozen")
        self.first = nn.Linear(WIDTH, WIDTH)
        self.second = self.first if self.weights == "shared layer" else nn.Linear(WIDTH, WIDTH)
        if self.weights == "tied":
            self.second.weight = self.first.weight
        self.activation = nn.ELU(inplace="activation" in program.in_place)
        self.state = STATES[program.state]()
        self.head = nn.Linear(WIDTH, torch.Size(self.shape).numel())

    def forward(self, x):
        features = self.state(self.activation(self.first(self.encoder(x))))
        is_skipped = self.weights == "unused" or (self.weights == "routed" and self.training and len(x) % 2)
        outputs = self.head(features if is_skipped else self.second(features).tanh())
        return self.finish(outputs.view(len(x), *self.shape))


def two_groups(parameters):
    matrices = {"params": [each for each in parameters if each.dim() > 1], "weight_decay": 0.1}
    return torch.optim.SGD([matrices, {"params": [each for each in parameters if each.dim() < 2], "lr": 0.02}], lr=0.05)


def of_torch(kind, **options):
    return {"name": kind, **options}, partial(kind, **options)


OPTIMIZERS = {
    "sgd": ({"name": "sgd", "lr": 0.05}, partial(torch.optim.SGD, lr=0.05)),
    "momentum": ({"name": "sgd", "lr": 0.05, "momentum": 0.9}, partial(torch.optim.SGD, lr=0.05, momentum=0.9)),
    "adam": ({"name": "adam", "lr": 0.01, "epsilon": 1e-3}, partial(torch.optim.Adam, lr=0.01, eps=1e-3)),
    "SGD": of_torch(torch.optim.SGD, lr=0.05, momentum=0.5, weight_decay=0.1),
    "Adam": of_torch(torch.optim.Adam, lr=0.01, eps=1e-3, weight_decay=0.01),
    "AdamW": of_torch(torch.optim.AdamW, lr=0.01, eps=1e-3, weight_decay=0.5),
    "RMSprop": of_torch(torch.optim.RMSprop, lr=0.003, eps=1e-3),
    "groups": (two_groups, two_groups),
}
"""Name -> the setting `training.optimizer`, and the same optimiser in plain torch."""


def pairs(batch):
    return [*zip(*batch, strict=True)]


class OfArrays(Dataset):
    """Returns NumPy arrays and the numbers of Python, as many data sets do."""

    def __init__(self, batch):
        self.x, self.y = (each.numpy() for each in batch)

    def __len__(self):
        return len(self.y)

    def __getitem__(self, index):
        is_plain = self.y.ndim == 1 and self.y.dtype.kind == "i"
        return self.x[index], self.y[index].item() if is_plain else self.y[index]


def pooled(clients):
    """Return one data set with the clients' samples in reverse order, and the indices of each client."""
    pool = TensorDataset(*(torch.cat(each).flip(0) for each in zip(*clients, strict=True)))
    return pool, [each.tolist() for each in torch.arange(len(pool)).flip(0).split([len(x) for x, _ in clients])]


def with_partition(form):
    def data(clients, test):
        pool, indices = pooled(clients)
        return {"train": pool, "test": TensorDataset(*test), "partition": form(indices)}

    return data


def of_subsets(clients, test):
    pool, indices = pooled(clients)
    return {"train": [Subset(pool, each) for each in indices], "test": TensorDataset(*test)}


SPLITS = {
    "list": lambda clients, test: {"train": [TensorDataset(*each) for each in clients], "test": TensorDataset(*test)},
    "names": lambda clients, test: {
        "train": {name: TensorDataset(*each) for name, each in zip("cab", clients, strict=False)},
        "test": TensorDataset(*test),
    },
    "lists of pairs": lambda clients, test: {"dataset": {"train": [*map(pairs, clients)], "test": pairs(test)}},
    "train and val": lambda clients, test: {
        "dataset": {"train": [TensorDataset(*each) for each in clients], "val": TensorDataset(*test)}
    },
    "arrays": lambda clients, test: {"train": [*map(OfArrays, clients)], "test": OfArrays(test)},
    "subsets": of_subsets,
    "index lists": with_partition(list),
    "indices by client": with_partition(lambda indices: dict(enumerate(indices))),
}


def halving(round):
    return 0.5**round


@dataclass(frozen=True)
class Program:
    """One choice for every part of a script. The seed also draws its samples and initial weights."""

    seed: int
    task: str
    inputs: str
    in_place: tuple
    state: str
    weights: str
    optimizer: str
    split: str
    path: str
    sizes: tuple
    has_schedule: bool

    @classmethod
    def drawn(cls, seed):
        draw = random.Random(seed)
        return cls(
            seed,
            task=draw.choice([*TASKS]),
            inputs=draw.choice([*INPUTS]),
            in_place=tuple(each for each in ("input", "activation", "metric") if draw.random() < 0.3),
            state=draw.choices([*STATES], [4, 2, 1, 2, 1, 1, 2, 2, 1, 0.3])[0],
            weights=draw.choice(WEIGHTS),
            optimizer=draw.choice([*OPTIMIZERS]),
            split=draw.choice([*SPLITS]),
            path=draw.choices(["loss", "compute_loss", "fit"], [2, 1, 1])[0],
            sizes=tuple(draw.randint(4, 12) for _ in range(draw.randint(2, 3))),
            has_schedule=draw.random() < 0.3,
        )

    def batch(self, count, is_test=False):
        """Draw samples in which every label occurs."""
        task = TASKS[self.task]
        labels = torch.tensor(task.labels + task.only_tested * is_test, dtype=task.dtype)
        places = torch.randperm(count * torch.Size(task.shape).numel()) % len(labels)
        return INPUTS[self.inputs](count), labels[places].view(count, *task.shape)
