"""The placeholder for the data that a Flower app loads itself."""

from dataclasses import dataclass
from pathlib import Path

import torch

from fedgen.contracts.dataset import Dataset
from fedgen.data.dataset import Source
from fedgen.registry import register


class PlaceholderData(Dataset):
    """Two samples from which a federation can be built. Nothing is trained on them or compared with them."""

    baseline = None


@register("dataset", "app")
@dataclass(frozen=True, kw_only=True)
class AppData(Source):
    """The data of a whole Flower app, which loads it itself."""

    def load(self, folder: Path) -> Dataset:
        return PlaceholderData("app", torch.eye(2), torch.arange(2), -torch.eye(2), torch.arange(2), classes=("0", "1"))
