"""Short experiment files that are ready to run, one for each purpose: `fedgen init --for PURPOSE`."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType

TEMPLATES = Path(__file__).parents[1] / "templates"
PATIENTS = "patients.csv"


@dataclass(frozen=True)
class Starter:
    """The data of a starter file: the files of `TEMPLATES` to put `beside` it, and a folder of `drawn` images."""

    beside: tuple[str, ...] = ()
    drawn: str = ""

    def write_beside(self, folder: Path) -> list[Path]:
        """Write the data files that the folder lacks, and return them."""
        new = [folder / name for name in self.beside if not (folder / name).exists()]
        for path in new:
            path.write_bytes((TEMPLATES / path.name).read_bytes())
        if self.drawn and not (folder / self.drawn).exists():
            from fedgen.server.commands.starter_images import draw_images

            draw_images(folder / self.drawn)
            new.append(folder / self.drawn)
        return new


STARTERS: Mapping[str, Starter] = MappingProxyType(
    {
        "fedsyn": Starter(),
        "spsa": Starter(),
        "gossip": Starter(),
        "robust": Starter(),
        "table": Starter((PATIENTS, "patients-test.csv")),
        "rows": Starter((PATIENTS, "patients.schema.toml")),
        "text": Starter(("messages.csv", "messages-test.csv")),
        "chat": Starter(("chat.jsonl", "chat-test.jsonl")),
        "pictures": Starter(drawn="pictures"),
    }
)


def written_for(purpose: str | None) -> Path:
    """Return the template for `fedgen init` (None: all keys). It needs no torch; `make reference` updates it."""
    return TEMPLATES / f"starter-{purpose or 'whole'}.toml"


STORED = TEMPLATES / "parts.txt"
"""The listing of all kinds; `make reference` writes it."""


def list_components(kind: str | None = None) -> str:
    """List the registered components like `listing`, from the stored text if it is current."""
    from fedgen import registry  # needs pydantic, which no starter does

    parts = {part.partition("\n")[0]: part for part in STORED.read_text("utf-8").strip().split("\n\n")}
    wanted = [kind] if kind else [home for home in registry.HOMES if registry.places(home)]
    if all(home in parts and _names(parts[home]) == [*registry.places(home)] for home in wanted):
        return "\n\n".join(parts[home] for home in wanted)
    from fedgen.server.commands.listing import listing  # a part has been added since, or the kind is not known

    return listing(kind)


def _names(part: str) -> list[str]:
    return [line.split()[0] for line in part.splitlines()[1:]]
