"""`fedgen list` reads a stored text, and looks at the parts themselves only where it is stale."""

import subprocess
import sys
from pathlib import Path

import pytest

from fedgen import registry
from fedgen.server.commands import starters as parts
from fedgen.server.commands.listing import listing


@pytest.mark.ci
@pytest.mark.parametrize("kind", [None, "rule", "gan_networks"])
def test_listing_needs_no_torch(kind: str | None) -> None:
    program = (
        "import sys; from fedgen.server.commands.starters import list_components; "
        f"print(list_components({kind!r})); print('torch' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == f"{listing(kind)}\nFalse\n"


@pytest.mark.ci
def test_a_component_missing_from_the_stored_list_is_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lines = parts.STORED.read_text().splitlines(keepends=True)
    stale = tmp_path / "parts.txt"
    stale.write_text("".join(line for line in lines if not line.startswith("  krum ")))
    monkeypatch.setattr(parts, "STORED", stale)
    assert parts.list_components("rule") == listing("rule")
    assert set(registry.places("rule")) <= set(parts.list_components().split())
