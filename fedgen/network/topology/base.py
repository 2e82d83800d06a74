"""Base classes of topologies."""

from abc import ABC, abstractmethod
from collections.abc import Collection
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

    def estimate_edges(self, peers: int) -> int:
        """Return about how many edges a graph has, without building it. By default, it counts as sparse."""
        return peers

    def check_new_run(self, peers: int, written: Collection[str]) -> None:  # noqa: B027
        """Raise SettingError for parameters with which only a stored run may continue. The user has `written` these."""

    @abstractmethod
    def contacts(self, peers: int, drawing: int, generator: np.random.Generator) -> nx.Graph:
        """Draw graph number `drawing`, with an edge i -> j if peer i contacts j. Raises SettingError if none exists."""


@dataclass(frozen=True, kw_only=True)
class RandomTopology(Topology):
    """A random topology: drawn once, until a connected graph is found, or redrawn every few rounds."""

    redraw: Annotated[int, Field(ge=0, description="rounds after which the graph is resampled; 0: never")] = 0
