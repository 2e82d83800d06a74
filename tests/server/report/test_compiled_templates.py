"""Templates are compiled once, and pages are the same whatever lies where their compiled form is kept."""

from collections.abc import Callable
from pathlib import Path

import jinja2
import pytest
from jinja2 import Environment, FileSystemLoader

from fedgen.server.drawing.page import CompiledTemplates


@pytest.fixture
def rendered(tmp_path: Path) -> Callable[[], str]:
    """What a template says in a new environment, as in another process."""
    (tmp_path / "page.jinja").write_text("{{ 1 + 1 }} clients")

    def render() -> str:
        environment = Environment(loader=FileSystemLoader(tmp_path), bytecode_cache=CompiledTemplates(tmp_path))
        return environment.get_template("page.jinja").render()

    return render


def kept(folder: Path) -> list[Path]:
    return list(folder.glob("__pycache__/*"))


def test_a_template_is_compiled_once(
    rendered: Callable[[], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.dont_write_bytecode", False)
    assert rendered() == "2 clients"
    (file,) = kept(tmp_path)
    assert jinja2.__version__ in file.name
    monkeypatch.delattr(Environment, "compile")
    assert rendered() == "2 clients"


@pytest.mark.parametrize("damage", [b"", b"\0" * 50, "half"])
def test_a_damaged_file_is_written_again(
    damage: bytes | str, rendered: Callable[[], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.dont_write_bytecode", False)
    rendered()
    (file,) = kept(tmp_path)
    whole = file.read_bytes()
    file.write_bytes(damage if isinstance(damage, bytes) else whole[: len(whole) // 2])
    assert rendered() == "2 clients"
    assert file.read_bytes() == whole


def test_a_changed_template_is_compiled_again(
    rendered: Callable[[], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.dont_write_bytecode", False)
    rendered()
    (tmp_path / "page.jinja").write_text("{{ 1 + 2 }} clients")
    assert rendered() == "3 clients"


def test_templates_render_without_a_writable_cache(
    rendered: Callable[[], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.dont_write_bytecode", True)
    assert rendered() == "2 clients"
    assert kept(tmp_path) == []
    monkeypatch.setattr("sys.dont_write_bytecode", False)
    (tmp_path / "__pycache__").write_text("a file in its place")
    assert rendered() == "2 clients"
