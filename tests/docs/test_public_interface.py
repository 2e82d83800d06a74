"""What users are shown imports only the documented interface, and that interface documents its arguments."""

import inspect
import re

import pytest
from paths import ROOT

import fedgen


def test_examples_import_only_documented_modules():
    names = re.findall(r"`(fedgen(?:\.\w+)+)`", (ROOT / "docs/reference/classes.md").read_text("utf-8"))
    documented = {re.sub(r"\.[A-Z]\w*$", "", name) for name in names}
    for example in (ROOT / "examples").rglob("*.py"):
        for module in re.findall(r"^ *(?:from|import) (fedgen\.[\w.]+)", example.read_text("utf-8"), re.MULTILINE):
            assert module in documented or module.rpartition(".")[0] in documented, f"{example.name} imports {module}"


def public_functions():
    for name in set(fedgen.__all__) - {"__version__"}:
        value = getattr(fedgen, name)
        if not inspect.isclass(value):
            yield name, value
            continue
        for member_name, member in list(vars(value).items()):
            function = getattr(member, "__func__", member)
            is_method = inspect.isfunction(function) and function.__name__ == member_name  # not a field's default
            if is_method and not member_name.startswith("_"):
                yield f"{name}.{member_name}", function


def test_public_functions_document_their_arguments():
    missing = [
        f"{name}({parameter})"
        for name, function in public_functions()
        for parameter in inspect.signature(function).parameters
        if parameter not in ("self", "cls") and not re.search(rf"\b{parameter}\b[\w, *]*:", function.__doc__ or "")
    ]
    assert not missing


def test_check_refuses_what_a_run_would_and_writes_nothing(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    experiment = fedgen.Experiment(data={"dataset": "digits", "clients": 4})
    fedgen.check(experiment)
    assert len(fedgen.load_data(experiment).classes) == 10
    with pytest.raises(fedgen.SettingError, match=r"data\.clients"):
        fedgen.check(experiment.replace(data={"clients": 5000}))
    assert not list(tmp_path.iterdir())
