"""The site file: where a site's data are, and what experiments may do with them."""

import re
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, ValidationError
from pydantic_core import PydanticCustomError

from fedgen.errors import SettingError
from fedgen.files.folders import files_below
from fedgen.files.text import read_text
from fedgen.files.toml_json import read_toml
from fedgen.files.workbook import file_of
from fedgen.settings.choice import Count, Section
from fedgen.settings.error_messages import explain

Names = Annotated[tuple[str, ...], Field(strict=False)]


def _address(value: str) -> str:
    if not re.fullmatch(r"(\[[0-9a-fA-F:]+\]|[^\s/:]+):[0-9]+", value):
        raise PydanticCustomError(
            "length", "expected HOST:PORT, such as study.example:443, got {value}", {"value": value}
        )
    return value


Address = Annotated[str, AfterValidator(_address)]


class AllowSection(Section):
    """The limits on what experiments may do with this site's data."""

    experiments: Literal["ask", "any"] = Field(
        "ask", description="ask: an operator must accept each experiment; any: accept all that the keys below allow"
    )
    methods: Names | None = Field(None, description="methods that may train here; none: all")
    fewest_participants: Count = Field(
        2, description="minimum number of sites in an experiment and in a sum, including this one"
    )
    most_rounds: Count = Field(1_000, description="maximum number of rounds of an experiment")
    smallest_group: Count = Field(
        10, description="minimum number of rows in a group that a question without noise reports"
    )
    epsilon: float | None = Field(
        None,
        gt=0,
        description="sample-level privacy budget of all runs together at this site; none: no noise is required",
    )
    delta: float = Field(1e-5, gt=0, lt=1, description="delta of that privacy budget")
    tell: Annotated[tuple[Literal["label_counts", "class_statistics"], ...], Field(strict=False)] = Field(
        (),
        description="what the server may learn besides the number of samples: label_counts, class_statistics",
    )
    parts: Names = Field((), description="custom components, installed here, that an experiment may name")

    @property
    def reveals_labels(self) -> bool:
        """Whether the server may learn the label counts. It never does under `allow.epsilon`."""
        return "label_counts" in self.tell and self.epsilon is None


class SiteKeys(Section):
    """The settings in a site file."""

    name: str | None = Field(None, description="name of this site; none: the name of this file")
    server: Address = Field("127.0.0.1:8000", description="address of the server, as HOST:PORT")
    root_certificates: str = Field(
        "ca.crt", description="file with the certificate of the server's certificate authority"
    )
    key: str | None = Field(None, description="file with this site's private key; none: NAME.key")
    data: str = Field(description="file or folder with the samples and their labels")
    data_dir: str | None = Field(None, description="folder of pretrained encoders and models, if any")
    state: str | None = Field(None, description="folder for the log, the ledger and models; none: NAME.state")
    device: Literal["auto", "cpu", "cuda"] = Field("cpu", description="device for training")
    peers: Names | None = Field(
        None,
        description="files NAME.pub with the public keys of the other sites, for gossip and secure aggregation; "
        "none: trust the keys that the server names",
    )
    allow: AllowSection = Field(default_factory=AllowSection)


@dataclass(frozen=True)
class SiteFile:
    """The path and the settings of a site file. Paths in it are relative to its folder."""

    path: Path
    keys: SiteKeys

    @classmethod
    def read(cls, path: Path) -> SiteFile:
        return cls(path, read_section(path, SiteKeys, "`fedgen site init` writes one"))

    @property
    def name(self) -> str:
        return self.keys.name or self.path.stem

    @property
    def state(self) -> Path:
        return self.beside(self.keys.state or f"{self.path.stem}.state")

    @property
    def key(self) -> Path:
        return self.beside(self.keys.key or f"{self.path.stem}.key")

    @property
    def data(self) -> Path:
        return self.beside(self.keys.data)

    @property
    def data_stamp(self) -> tuple[tuple[str, int, int], ...]:
        """The paths, modification times and sizes of the data files, for detecting changes."""
        files = files_below(self.data) if self.data.is_dir() else [file_of(self.data)]
        return tuple((str(path), path.stat().st_mtime_ns, path.stat().st_size) for path in files)

    def check_data(self) -> None:
        if not file_of(self.data).exists():
            raise SettingError(f"{self.path}: data = {str(self.data)!r} does not exist; name your file or folder")

    def beside(self, name: str) -> Path:
        return self.path.parent / Path(name).expanduser()


def read_section[Read: Section](path: Path, kind: type[Read], remedy: str) -> Read:
    """Read a whole TOML file as one section. If the file is missing, the SettingError ends with `remedy`."""
    try:
        text = read_text(path).content
    except SettingError as error:
        raise SettingError(f"{error}; {remedy}") from error
    try:
        tables: Mapping[str, Any] = read_toml(text)
    except tomllib.TOMLDecodeError as error:
        raise SettingError(f"{path} is not valid TOML: {error}") from error
    try:
        return kind.model_validate(tables)
    except ValidationError as error:
        lines = explain(error, kind)
        raise SettingError("\n".join([f"{path}: {lines[0]}", *lines[1:]])) from error
