"""Write a data file, and load it as a data set."""

from pathlib import Path
from typing import Any

from fedgen import registry
from fedgen.contracts.dataset import Dataset


def load(folder: Path, name: str, **parameters: Any) -> Dataset:
    """A data set as an experiment file names it, from that data directory."""
    checked = registry.parameters(registry.find("dataset", name)).model_validate(parameters)
    made: Dataset = registry.build("dataset", name, checked.model_dump()).load(folder)
    return made


def write(folder: Path, name: str, content: str | bytes | list[str]) -> Path:
    path = folder / name
    path.parent.mkdir(parents=True, exist_ok=True)
    text = "\n".join(content) + "\n" if isinstance(content, list) else content
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    return path
