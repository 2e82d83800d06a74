"""A user's own code that draws from the global generators of torch, NumPy and Python."""

import random

import numpy as np
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from torch.nn.functional import cross_entropy


def noisy_fit(model, loader, context):
    """Draws from three generators, and keeps an optimiser and a counter."""
    optimizer = torch.optim.Adam(model.parameters(), context.lr * random.random())
    if context.state:
        optimizer.load_state_dict(context.state["optimizer"])
    for x, y in loader:
        optimizer.zero_grad()
        cross_entropy(model(x + np.random.rand() * torch.randn_like(x)), y).backward()
        optimizer.step()
    context.state.update(optimizer=optimizer.state_dict(), rounds=context.state.get("rounds", 0) + 1)


def noisy_image(image):
    """Draws from all three generators, and is not finite on the zeros of padding."""
    factor = torch.rand(()) + np.random.rand() + random.random()
    return image / image.max() * factor


class NoisyImages:
    """A torch data set with a random transform, which is read on demand."""

    def __init__(self, train=True):
        self.images = torch.rand(96, 1, 4, 4, generator=torch.Generator().manual_seed(int(train)))

    def __len__(self):
        return len(self.images)

    def __getitem__(self, number):
        return self.images[number] + np.random.rand(), number % 2


noisy_app = ClientApp()


@noisy_app.train()
def train(message, context):
    """Adds noise that grows with the rounds that the client remembers."""
    history = context.state.setdefault("history", MetricRecord({"rounds": 0}))
    history["rounds"] += 1
    step = 0.01 * history["rounds"] * np.random.rand()
    arrays = {name: value + step for name, value in message.content["arrays"].to_torch_state_dict().items()}
    reply = {"arrays": ArrayRecord(arrays), "metrics": MetricRecord({"num-examples": 1})}
    return Message(RecordDict(reply), reply_to=message)


def sending_fit(model, loader, context):
    """Trains on what it received, sends values of varying shapes, and keeps a personal model from its second round."""
    noisy_fit(model, [(x + context.received.get("shift", 0), y) for x, y in loader], context)
    context.send["values"] = torch.rand(1 + context.client + context.round).to(context.device)
    if context.state["rounds"] > 1:
        context.personal_model = context.personal_model or model
    return {"rounds": context.state["rounds"]}


def noisy_server(model, replies, context, moves: bool = True):
    """Draws from three generators, has a growing state, and moves the model towards that of a client."""
    shift = sum(reply.sent["values"].mean() * place for place, reply in enumerate(replies)) * random.random() / 100
    context.state.setdefault("shifts", []).append(shift * np.random.rand())
    context.send["shift"] = sum(context.state["shifts"])
    with torch.no_grad():
        if moves:
            next(model.parameters()).lerp_(next(replies[0].model.parameters()), float(torch.rand(())))
    return shift


class NoisyTeacher(torch.nn.Linear):
    """Has a frozen moving average of its weights, and a buffer of random numbers."""

    def __init__(self):
        super().__init__(64, 10)
        self.average = torch.nn.Parameter(self.weight.detach().clone(), requires_grad=False)
        self.register_buffer("drift", torch.zeros(64))

    def forward(self, x):
        x = x.flatten(1)
        if self.training:
            self.average.data.lerp_(self.weight.data, 0.5)
            self.drift += torch.randn_like(self.drift) / 100
        return super().forward(x + self.drift) + x @ self.average.T
