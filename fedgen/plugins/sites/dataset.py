"""The placeholder data set of a cross-silo deployment, whose samples stay at the sites."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from pydantic import Field

from fedgen.contracts.dataset import Dataset
from fedgen.data.dataset import Source
from fedgen.errors import SettingError
from fedgen.registry import register


@register("dataset", "sites")
@dataclass(frozen=True, kw_only=True)
class Sites(Source):
    """The data of a cross-silo deployment, which stays at the sites."""

    names: Annotated[tuple[str, ...], Field(strict=False, description="names of the sites, in order")] = ()

    def load(self, folder: Path) -> Dataset:
        raise SettingError(
            "data.dataset 'sites': the data stays at the sites; start with `fedgen run EXPERIMENT --sites SITES`, and "
            "continue with `fedgen resume RUN`"
        )
