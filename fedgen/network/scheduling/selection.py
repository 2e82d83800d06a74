"""Client selection: its interface, and the schemes that keep no memory."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.basics.arrays import first_by_key
from fedgen.basics.classification import Classification
from fedgen.parameters import Tensors
from fedgen.registry import register
from fedgen.streams import Streams

NEWTON_STEPS = 50


@dataclass(frozen=True)
class Candidates:
    """The clients among which the server chooses, and what it can find out about them.

    Attributes:
        clients: int64[m], ascending: the clients that are online and idle.
        samples: int64[N], the number of training samples of every client.
        round: The round, or the model version of an asynchronous server.
        streams: The random streams of the experiment.
        memory: What `Selection.remember` returned last.
        seconds: seconds(clients) returns float64[n], how long they take to download, train and upload.
        losses: losses(clients) returns one float64 tensor per client, the current model's loss on each of its training
            samples. Asking in `select` costs the download and the time of the evaluation. A client that could not also
            train before the deadline is not waited for, and its losses are -inf. Nobody can verify the answers and they
            have no noise, so it raises FedgenError beside a robust rule or a privacy mechanism.
    """

    clients: Tensor
    samples: Tensor
    round: int
    streams: Streams
    memory: Tensors
    seconds: Callable[[Tensor], Tensor]
    losses: Callable[[Tensor], list[Tensor]]

    def draw(self, clients: Tensor, count: int, weights: Tensor | None = None) -> Tensor:
        """Sample up to `count` of clients[n] without replacement, by weights[n] (Efraimidis and Spirakis, 2006)."""
        keys = self.streams.words("cohort", self.round, clients, 1)[:, 0] + 0.5
        if weights is not None:
            keys = -np.log(keys / 2**32) / weights.double().numpy().clip(min=1e-300)
        return torch.from_numpy(first_by_key(clients.numpy(), keys, count))


class Selection:
    """Base class of client selection. Set `uses_losses` if it asks for losses, so that conflicts show before a run."""

    uses_losses: ClassVar[bool] = False

    def select(self, candidates: Candidates, count: int) -> Tensor:
        """Return at most `count` different clients of `candidates.clients`, of which there are at least `count`."""
        return candidates.draw(candidates.clients, count)

    @staticmethod
    def probabilities(samples: Tensor, count: int) -> Tensor:
        """Return float64[N], proportional to each client's probability of being among `count`, given samples[N]."""
        return torch.ones(len(samples), dtype=torch.float64)

    def remember(self, admitted: Candidates) -> Tensors:
        """Return the memory after a round, given the clients whose updates were admitted."""
        return admitted.memory


@register("selection", "uniform")
@dataclass(frozen=True, kw_only=True)
class UniformSelection(Selection):
    """Samples clients uniformly without replacement."""

    classification = Classification("free")


@register("selection", "by_size")
@dataclass(frozen=True, kw_only=True)
class BySize(Selection):
    """Samples clients without replacement, in proportion to their numbers of samples."""

    classification = Classification("simulation")

    def select(self, candidates: Candidates, count: int) -> Tensor:
        return candidates.draw(candidates.clients, count, candidates.samples[candidates.clients])

    @staticmethod
    def probabilities(samples: Tensor, count: int) -> Tensor:
        """Return Rosén's approximation 1 - exp(-t samples), with the t for which they sum to `count`.

        >>> BySize.probabilities(torch.tensor([1, 1, 2]), 2).round(decimals=2).tolist()
        [0.59, 0.59, 0.83]

        Source: B. Rosén, Asymptotic theory for order sampling, 1997.
        """
        sizes = samples.double().numpy().clip(min=1)
        if count >= len(sizes):
            return Selection.probabilities(samples, count)
        t = 0.0
        for _ in range(NEWTON_STEPS):  # the sum is concave in t, so the steps approach the solution from below
            missed = np.exp(-t * sizes)
            t += (missed.sum() - (len(sizes) - count)) / (missed * sizes).sum()
        return torch.from_numpy(-np.expm1(-t * sizes))


@register("selection", "power_of_choice")
@dataclass(frozen=True, kw_only=True)
class PowerOfChoice(Selection):
    """Power-of-choice: samples d candidates by size, and selects those on which the current model's loss is highest.

    Source: Y. J. Cho, J. Wang, G. Joshi, Client selection in federated learning, arXiv 2010.01243 (2020), section 4.
    """

    factor: Annotated[float, Field(ge=1, le=1e9, description="candidates d per selected client")] = 2.0
    uses_losses: ClassVar[bool] = True

    display_name = "power-of-choice"
    classification = Classification("simulation", free=("factor",))

    def select(self, candidates: Candidates, count: int) -> Tensor:
        asked = BySize().select(candidates, int(self.factor * count + 0.5))
        losses = torch.stack([each.mean() for each in candidates.losses(asked)])
        return asked[losses.argsort(descending=True, stable=True)[:count]]


@dataclass(frozen=True)
class FunctionSelection(Selection):
    """Selection by a custom function of (candidates, count)."""

    function: Callable[[Candidates, int], Any]

    def select(self, candidates: Candidates, count: int) -> Tensor:
        return torch.as_tensor(self.function(candidates, count))
