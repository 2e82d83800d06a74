"""A graph from a file."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import numpy as np
from pydantic import Field

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.files.edge_lists import UNUSED_WEIGHTS_REMARK as UNUSED_WEIGHTS_REMARK
from fedgen.files.edge_lists import Format, count_lines, read_edges
from fedgen.files.folders import RECEIVED
from fedgen.machine.lazy_imports import networkx as nx
from fedgen.network.topology.base import Topology
from fedgen.network.topology.nodes import number_nodes, sort_nodes
from fedgen.registry import register

KEY = "gossip.topology.path"

Peer = Annotated[int, Field(ge=0, strict=True)]


@register("topology", "file")
@dataclass(frozen=True, kw_only=True)
class File(Topology):
    """The graph of a file: an edge list ("0 1" a line), an adjacency list, or GraphML by the ending .graphml.

    Nodes that have exactly the clients' names stand for those clients. Otherwise peers are the nodes in the order of
    their names, numbers by value.  A directed edge i -> j means that peer i contacts peer j (see gossip.protocol).
    """

    path: Annotated[
        str, Field(min_length=1, description="the file, in the working directory or beside the experiment file")
    ] = "graph.txt"
    edges: Annotated[
        tuple[Annotated[tuple[Peer, Peer], Field(strict=False)], ...],
        Field(strict=False, description="the edge list itself; if it is given, the file is not read"),
    ] = ()
    format: Annotated[
        Format,
        Field(description="what a line holds: an edge, or a peer and all its neighbours (adjacency)"),
    ] = "auto"
    directed: Annotated[
        bool,
        Field(description="whether listed edges are directed; GraphML declares that itself"),
    ] = False
    match_names: Annotated[
        bool,
        Field(description="match the nodes with the clients, if they have their names"),
    ] = True

    @property
    def file(self) -> Path:
        if received := RECEIVED.get((KEY, self.path)):
            return received
        places = [Path(self.path), *(Path(folder, self.path) for folder in registry.search_folders())]
        return next((place for place in places if place.is_file()), places[0])

    def estimate_edges(self, peers: int) -> int:
        return len(self.edges) or count_lines(self.file)

    def _read(self, peers: int) -> tuple[nx.Graph, list[str]]:
        """Return the graph with the file's names of the nodes, and the remarks. Raises SettingError."""
        try:
            if self.file.suffix.lower() != ".graphml":
                edges, remarks = read_edges(self.file, peers, self.format)
                return nx.from_edgelist(edges, nx.DiGraph if self.directed else nx.Graph), remarks
            graph = nx.read_graphml(self.file)
        except Exception as error:
            raise SettingError(f"no graph can be read from {self.path!r}: {error}") from error
        return graph, [UNUSED_WEIGHTS_REMARK] if any(data for _, _, data in graph.edges(data=True)) else []

    def remarks(self, peers: int) -> list[str]:
        """Say what was assumed about the file, and what of it is unused."""
        if self.edges:
            return [] if self.path == File.path else ["it is not read, because gossip.topology.edges is given"]
        return self._read(peers)[1] if self.file.is_file() else []

    def contacts(self, peers: int, drawing: int, generator: np.random.Generator) -> nx.Graph:
        labelled = self.labelled(peers)
        graph = nx.empty_graph(peers, type(labelled))
        graph.add_edges_from(labelled.edges())
        return graph

    def labelled(self, peers: int) -> nx.Graph:
        """Return the numbered graph with the file's weights and names. Raises SettingError."""
        if self.edges:
            if (last := max(map(max, self.edges))) >= peers:
                raise SettingError(
                    f"gossip.topology.edges names peer {last}, and data.clients is {peers}; peers are numbered from 0"
                )
            graph = nx.empty_graph(peers, nx.DiGraph if self.directed else nx.Graph)
            graph.add_edges_from(self.edges)
            return graph
        graph, _ = self._read(peers)
        names = list(map(str, sort_nodes(graph)))
        if not names:
            raise SettingError(f"{self.path!r} holds no edge; write one a line, such as `0 1`")
        if len(names) != peers:
            shown = names if len(names) <= 8 else [*names[:4], "...", *names[-4:]]
            raise SettingError(
                f"gossip.topology.path {self.path!r} holds {len(names)} peers ({' '.join(shown)}) and data.clients is "
                f"{peers}; set data.clients = {len(names)}, or write one edge a line, such as `0 1`. An adjacency list "
                'may need gossip.topology.format = "adjacency"; an adjacency matrix is not read'
            )
        return number_nodes(graph)
