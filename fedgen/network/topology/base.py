"""Base classes of topologies."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Annotated

import numpy as np
from pydantic import Field

from fedgen.machine.lazy_imports import networkx as nx


class Topology(ABC):
    """The interface of the component kind "topology"."""

    @property
    def redraw(self) -> int:
        """Rounds until the graph is resampled; 0: never."""
        return 0

    def period(self, peers: int) -> int | None:
        """Return the number of draws after which the graphs repeat, or None if they never do."""
        return None if self.redraw else 1

    @abstractmethod
    def contacts(self, peers: int, drawing: int, generator: np.random.Generator) -> nx.Graph:
        """Draw graph number `drawing`, with an edge i -> j if peer i contacts j. Raises SettingError if none exists."""


@dataclass(frozen=True, kw_only=True)
class RandomTopology(Topology):
    """A random topology: drawn once, until a connected graph is found, or redrawn every few rounds."""

    redraw: Annotated[int, Field(ge=0, description="rounds after which the graph is resampled; 0: never")] = 0
