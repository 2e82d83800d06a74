"""The documentation site builds without a warning, has every document, and its links lead somewhere."""

import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from paths import ROOT

pytestmark = pytest.mark.needs("docs")


class Page(HTMLParser):
    """The links and anchors of a page."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.links: list[str] = []
        self.anchors: set[str] = set()
        self.feed(path.read_text("utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        found = dict(attrs)
        self.links += [link for link in (found.get("href"), found.get("src")) if link]
        self.anchors |= {anchor for anchor in (found.get("id"), found.get("name")) if anchor}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Built as `make docs` does."""
    for package in ("sphinx", "myst_parser", "furo"):
        pytest.importorskip(package, reason="needs Sphinx: pip install '.[docs]'")
    folder = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "sphinx", "-qW", "--keep-going", "-c", "docs", "-d", str(folder / "doctrees")]
    done = subprocess.run([*command, ".", str(folder / "html")], cwd=ROOT, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    return folder / "html"


@pytest.mark.ci
def test_every_document_has_a_page_in_the_sidebar(site: Path) -> None:
    documents = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("deploy/**/*.md")]
    pages = {path.relative_to(ROOT).with_suffix(".html").as_posix() for path in documents}
    assert {page for page in pages if not (site / page).exists()} == set()
    assert pages - {urlsplit(link).path for link in Page(site / "README.html").links} == {"README.html"}


@pytest.mark.ci
def test_no_internal_link_is_broken(site: Path) -> None:
    pages = {path: Page(path) for path in site.glob("**/*.html")}
    broken = []
    for path, page in pages.items():
        for link in page.links:
            parts = urlsplit(link)
            target = (path.parent / unquote(parts.path)).resolve() if parts.path else path
            missing = parts.fragment and target in pages and unquote(parts.fragment) not in pages[target].anchors
            if not parts.scheme and not parts.netloc and (not target.exists() or missing):
                broken.append(f"{path.relative_to(site)}: {link}")
    assert broken == []


@pytest.mark.ci
def test_docstrings_and_examples_are_on_the_site(site: Path) -> None:
    assert "fedgen.sweep" in Page(site / "docs/reference/python.html").anchors
    classes = Page(site / "docs/reference/classes.html").anchors
    assert {"fedgen.training.fit.FitContext.received", "fedgen.contracts.Rule.aggregate"} <= classes
    assert "fedgen.contracts.Method.own_models" not in classes, "it is deprecated"
    assert (site / "examples/study.toml.html").exists()
