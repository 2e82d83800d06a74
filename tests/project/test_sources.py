"""Every kind of source installs a complete package. tests/journeys has the wheel."""

from pathlib import Path

import pytest
from installations import call, copy_sources, install, package_files, wheel  # noqa: F401
from programs import find_programs


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A git repository with the sources, including uncommitted changes."""
    find_programs("git")
    folder = copy_sources(tmp_path_factory.mktemp("repository"))
    settings = ("-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false")
    for words in (("init",), ("add", "."), (*settings, "commit", "-m", "Add the sources")):
        call("git", *words, cwd=folder)
    return folder


@pytest.fixture
def zip_archive(repository: Path, tmp_path: Path) -> Path:
    call("git", "archive", "--prefix=fedgen-main/", "--output", tmp_path / "main.zip", "HEAD", cwd=repository)
    return tmp_path / "main.zip"


@pytest.fixture
def checkout_without_links(repository: Path, tmp_path: Path) -> Path:
    call("git", "clone", "--config", "core.symlinks=false", repository, "checkout", cwd=tmp_path)
    assert (tmp_path / "checkout/fedgen/server").is_file()
    return tmp_path / "checkout"


@pytest.fixture
def sdist(wheel: Path) -> Path:
    (built,) = wheel.parent.glob("*.tar.gz")
    return built


@pytest.fixture
def git_url(repository: Path) -> str:
    return f"git+{repository.as_uri()}"


@pytest.mark.ci
@pytest.mark.release(unless=["checkout_without_links"])
@pytest.mark.parametrize("source", ["zip_archive", "checkout_without_links", "sdist", "git_url"])
def test_source_installs_every_file(source: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    site_packages = install(request.getfixturevalue(source), folder=tmp_path)
    installed = (path for path in (site_packages / "fedgen").rglob("*") if path.is_file())
    assert sorted(path.relative_to(site_packages).as_posix() for path in installed) == package_files()
    call("venv/bin/fedgen", "init", "experiment.toml", cwd=tmp_path)
    assert "[federation]" in (tmp_path / "experiment.toml").read_text()


EDITABLE = """
import fedgen.clients, fedgen.server
from fedgen.custom.tracebacks import is_user_code

for package in (fedgen.clients, fedgen.server):
    print(package.__file__, is_user_code(package.__file__))
"""


@pytest.mark.release
def test_editable_installation_needs_no_links(checkout_without_links: Path, tmp_path: Path) -> None:
    install("--editable", checkout_without_links, folder=tmp_path)
    expected = [f"{checkout_without_links / name / '__init__.py'} False" for name in ("clients", "server")]
    assert call("venv/bin/python", "-c", EDITABLE, cwd=tmp_path).splitlines() == expected
    call("venv/bin/fedgen", "init", "experiment.toml", cwd=tmp_path)
