"""The wheel works outside the checkout, without the extras, and beside a user's own `server.py` and `clients/`."""

import json
import shutil
import zipfile
from importlib.metadata import Distribution, distribution, distributions
from pathlib import Path
from typing import Any

import pytest
from installations import call, install, package_files, wheel  # noqa: F401
from packaging.requirements import Requirement
from paths import ROOT

pytestmark = pytest.mark.ci


def files_of_requirements(project: Distribution) -> set[Path]:
    """Return the entries of our site-packages that a plain `pip install` of the project would have made."""
    required, pending, seen = [], [(project, "")], set()
    while pending:
        package, extra = pending.pop()
        for requirement in map(Requirement, package.requires or ()):
            if requirement not in seen and (not requirement.marker or requirement.marker.evaluate({"extra": extra})):
                seen.add(requirement)
                required.append(distribution(requirement.name))
                pending += [(required[-1], extra) for extra in ("", *requirement.extras)]
    entries = {package.locate_file(file.parts[0]) for package in required for file in package.files}
    return {path for path in entries if path.name not in ("..", "__pycache__")}


@pytest.fixture(scope="module")
def elsewhere(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder whose environment has the wheel and no extra, and whose server.py and clients/ raise when imported."""
    folder = tmp_path_factory.mktemp("elsewhere")
    site_packages = install(wheel, folder=folder)
    (site_packages / "first_environment.pth").unlink()
    for path in files_of_requirements(next(distributions(name="fedgen", path=[str(site_packages)]))):
        (site_packages / path.name).symlink_to(path)
    (folder / "clients").mkdir()
    for stranger in ("server.py", "clients/__init__.py"):
        (folder / stranger).write_text(f"raise RuntimeError('{stranger} of the user was imported')\n")
    return folder


def test_wheel_holds_every_file_once(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        packed = [name for name in archive.namelist() if ".dist-info/" not in name]
    compiled = ["fedgen/machine/native/compiled.abi3.so"] if shutil.which("gcc") else []
    assert sorted(packed) == sorted([*package_files(), *compiled])


@pytest.mark.skipif(not shutil.which("gcc"), reason="needs a C compiler")
def test_wheel_fits_any_python_and_has_kernels(wheel: Path, elsewhere: Path) -> None:
    assert "-abi3-" in wheel.name
    words = "from fedgen.machine.native.library import missing; print(repr(missing()))"
    assert call("venv/bin/python", "-c", words, cwd=elsewhere) == "''\n"


def test_wheel_is_imported_not_the_repository(elsewhere: Path) -> None:
    for module in ("fedgen", "fedgen.clients", "fedgen.server"):
        file = call("venv/bin/python", "-c", f"import {module} as module; print(module.__file__)", cwd=elsewhere)
        assert Path(file).is_relative_to(elsewhere / "venv")


EXPERIMENT = """
[data]
clients = 4

[federation]
rounds = 1

[runtime]
backend = "{backend}"
workers = 1
"""


def test_wheel_runs_beside_user_modules_named_server_and_clients(elsewhere: Path) -> None:
    def run(backend: str) -> dict[str, Any]:
        (elsewhere / "experiment.toml").write_text(EXPERIMENT.format(backend=backend))
        out = call("venv/bin/fedgen", "run", "experiment.toml", "--out", f"out-{backend}", "--json", cwd=elsewhere)
        summary: dict[str, Any] = json.loads(out.splitlines()[-1])
        return summary

    serial, ray = run("serial"), run("ray")
    assert serial["state"] == ray["state"] == "completed"
    assert serial["sha256"] == ray["sha256"]


WITHOUT_EXTRAS = """
import importlib, importlib.util, pkgutil, sys
import fedgen

extras = "datasets", "mlflow", "numba", "openpyxl", "pandas", "peft", "pyarrow", "torchvision", "transformers"
assert not [name for name in extras if importlib.util.find_spec(name)]
for module in pkgutil.walk_packages(fedgen.__path__, "fedgen."):
    if not module.name.endswith(NEED_EXTRAS):
        importlib.import_module(module.name)

short = {"federation.rounds": 2, "runtime.backend": "serial"}
for name in ("fedsyn", "gossip", "byzantine", "spsa", "patients"):
    result = fedgen.run(fedgen.load_experiment(f"{sys.argv[1]}/{name}.toml", short), name)
    assert result.state == "completed", result.message
    fedgen.export(result, f"{name}-export")
ggeur = fedgen.Experiment(data={"clients": 4}, training={"wrappers": ["ggeur"]}, runtime={"backend": "serial"})
print(fedgen.sweep(ggeur.replace(federation={"rounds": 1}), out="study", seeds=2))
""".replace("NEED_EXTRAS", repr(("__main__", "by_numba", "by_triton", "native.compiled")))


def test_the_five_methods_reports_exports_and_studies_need_no_extra(elsewhere: Path) -> None:
    assert "accuracy" in call("venv/bin/python", "-P", "-c", WITHOUT_EXTRAS, ROOT / "examples", cwd=elsewhere)
    assert (elsewhere / "fedsyn/report.html").exists()
    assert (elsewhere / "study/paper.tex").exists()
