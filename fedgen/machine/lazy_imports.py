"""Libraries that take long to import, and are imported when they are first used."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import networkx
    from scipy import sparse, special
    from scipy.sparse import csgraph, linalg
else:

    class Later:
        """A proxy that imports a module on first use."""

        def __init__(self, name: str) -> None:
            self._name = name

        def __getattr__(self, name: str) -> Any:
            found = getattr(import_module(self._name), name)
            setattr(self, name, found)
            return found

    networkx = Later("networkx")
    sparse = Later("scipy.sparse")
    special = Later("scipy.special")
    csgraph = Later("scipy.sparse.csgraph")
    linalg = Later("scipy.sparse.linalg")

__all__ = ["csgraph", "linalg", "networkx", "sparse", "special"]
