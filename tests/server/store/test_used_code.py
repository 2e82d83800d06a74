"""An edit changes the identity of a run if it may affect that run, and otherwise does not."""

import json
import sys
from importlib import import_module, invalidate_caches
from textwrap import dedent
from types import ModuleType

import pytest

from fedgen import Experiment, registry
from fedgen.server.run.resuming.code_changes import CurrentCode
from fedgen.server.store.code_identity import CodeIdentity
from fedgen.server.store.library_patches import patched_values

RULE = "def rule(updates):\n    return "
DATA = "def data():\n    return "


@pytest.fixture
def identity_of(tmp_path, monkeypatch):
    """identity_of(files) imports a project as a new process would, and returns the stored identity of its run."""
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.syspath_prepend(tmp_path)

    def forget_project():
        for name, module in sys.modules.copy().items():
            if name != "__main__" and str(getattr(module, "__file__", "")).startswith(str(tmp_path)):
                del sys.modules[name]

    def identity_of(files):
        forget_project()
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(exist_ok=True)
            (tmp_path / name).write_text(dedent(text))
        invalidate_caches()
        with monkeypatch.context() as patch:
            patch.setitem(registry._MEMBERS, "rule", dict(registry._MEMBERS["rule"]))
            script = ModuleType("__main__")
            if "script.py" in files:
                script.__file__ = str(tmp_path / "script.py")
                patch.setitem(sys.modules, "__main__", script)
                exec(compile(dedent(files["script.py"]), script.__file__, "exec"), vars(script))
            project = script if "script.py" in files else import_module("lab")
            tables = {"aggregation": {"rule": project.rule}}
            if hasattr(project, "data"):
                tables["data"] = {"dataset": project.data}
            asked = Experiment(**tables)
            record = CurrentCode().identity(asked, tmp_path / "run").record()
        return CodeIdentity.read(json.loads(json.dumps(record)), tmp_path / "run")

    yield identity_of
    forget_project()


def changes_by(identity_of, files):
    """Return what differs if the text EDIT is first 1 and then 2."""
    before, after = ({name: text.replace("EDIT", digit) for name, text in files.items()} for digit in "12")
    return identity_of(before).changes_to(identity_of(after)).changed


HARMLESS = {
    "comment": {"lab.py": f"# EDIT\n{RULE}updates[0]  # EDIT"},
    "docstring": {"lab.py": '"EDIT"\ndef rule(updates):\n    "EDIT"\n    return updates[0]'},
    "other function": {"lab.py": f"def other(u):\n    return EDIT\n{RULE}updates[0]"},
    "function named like a method": {"lab.py": f"def mean(u):\n    return EDIT\n{RULE}updates.mean(0)"},
    "function named like a variable": {"lab.py": f"def updates():\n    return EDIT\n{RULE}updates[0]"},
    "other class": {"lab.py": f"import dataclasses\n@dataclasses.dataclass\nclass A:\n    x: int = EDIT\n{RULE}1"},
    "other constant": {"lab.py": f"import torch\nOTHER = torch.tensor(EDIT)\n{RULE}1"},
    "other import": {"lab.py": f"import json as jEDIT\n{RULE}1"},
    "unread key": {"lab.py": f"SEEDS = EDIT\nCONFIG = {{'seeds': SEEDS, 'lr': 1}}\n{RULE}CONFIG['lr']"},
    "main block of a module": {"lab.py": f"{RULE}1\nif __name__ == '__main__':\n    print(EDIT)"},
    "other function of an import": {"lab.py": f"import tools\n{RULE}tools.a()", "tools.py": "a = int\nb = EDIT"},
    "import of another function": {"lab.py": f"def plot():\n    import tools\n{RULE}1", "tools.py": "print(EDIT)"},
    "unused patch": {"script.py": "import torch\ndef patch():\n    torch.relu = EDIT\nrule = 'mean'"},
    "flag of torch": {"script.py": "import torch\nif 0:\n    torch.backends.cudnn.benchmark = EDIT\nrule = 'mean'"},
    "seeds of a script": {"script.py": f"{RULE}LR\nif __name__ == '__main__':\n    LR = 1\n    seeds = EDIT"},
    "seeds beside a lock": {"script.py": f"import threading\n{RULE}L\nif 1:\n    L = threading.Lock()\n    s = EDIT"},
    "seeds among options": {
        "script.py": f"import argparse\ndef parse():\n    return argparse.Namespace(seeds=EDIT, lr=1)\nargs = parse()\n"
        f"{RULE}args.lr"
    },
    "seeds beside a size of the data": {"script.py": f"C = {{'n': 1, 'seeds': EDIT}}\n{DATA}C['n']\n{RULE}1"},
    "other function beside an object": {
        "lab.py": "def a(updates, k):\n    return k\ndef b():\n    return EDIT",
        "script.py": "import functools, lab\nrule = functools.partial(lab.a, k=1)",
    },
}

PATCH = "import torch\ndef patch():\n    return EDIT\ntorch.nn.functional.patched_by_a_test = patch\n"

AFFECTING = {
    "body": {"lab.py": f"{RULE}EDIT"},
    "helper": {"lab.py": f"def helper():\n    return EDIT\n{RULE}helper()"},
    "constant": {"lab.py": f"A = EDIT\nB = A + 1\n{RULE}B"},
    "default": {"lab.py": "K = EDIT\ndef rule(updates, k=K):\n    return k"},
    "setter": {
        "lab.py": "class A:\n    @property\n    def x(self):\n        pass\n    @x.setter\n    def x(self, value):\n"
        f"        self.y = EDIT\n{RULE}A()"
    },
    "source of an import": {"lab.py": f"from tools import aEDIT as a\n{RULE}a", "tools.py": "a1, a2 = min, max"},
    "star import": {"lab.py": f"from tools import *\n{RULE}a()", "tools.py": "def a():\n    return EDIT"},
    "late import": {"lab.py": "def rule(updates):\n    from tools import A\n    return A", "tools.py": "A = EDIT"},
    "relative import": {
        "lab.py": f"import parts.a\n{RULE}parts.a.f()",
        "parts/__init__.py": "",
        "parts/a.py": "def f():\n    from .b import B\n    return B",
        "parts/b.py": "B = EDIT",
    },
    "source that is nested deeply": {
        "lab.py": "def rule(updates):\n    if updates is None:\n        return EDIT\n"
        + "    elif 0:\n        pass\n" * 300
    },
    "globals": {"lab.py": f"def rule_a():\n    return EDIT\n{RULE}globals()['rule_' + 'a']()"},
    "constant by globals": {"script.py": f"SCALE_a = EDIT\n{RULE}globals()['SCALE_' + 'a']"},
    "globals behind a table": {"lab.py": f"X = EDIT\nT = {{'a': lambda: eval('X')}}\n{RULE}T['a']()"},
    "getattr": {"lab.py": f"import tools\n{RULE}getattr(tools, 'a')()", "tools.py": "def a():\n    return EDIT"},
    "sys.modules": {"lab.py": f"import sys\nX = EDIT\n{RULE}vars(sys.modules[__name__])['X']"},
    "import_module": {
        "lab.py": f"from importlib import import_module\nKIND = 'a'\n{RULE}import_module(f'rules_{{KIND}}').X",
        "rules_a.py": "X = EDIT",
    },
    "subclasses": {"lab.py": f"class A:\n    pass\nclass B(A):\n    x = EDIT\n{RULE}A.__subclasses__()[0].x"},
    "registering decorator": {
        "lab.py": "ALL = []\ndef add(f):\n    ALL.append(f)\n@add\ndef a():\n    return EDIT\n" + f"{RULE}ALL[0]()"
    },
    "patch on import": {"lab.py": f"{PATCH}{RULE}1"},
    "patch in an import": {"lab.py": f"import tools\n{RULE}1", "tools.py": PATCH},
    "new import with a patch": {"lab.py": f"import toolsEDIT\n{RULE}1", "tools1.py": "", "tools2.py": "print()"},
    "call on import": {"lab.py": f"def configure():\n    return EDIT\n_ = configure()\n{RULE}1"},
    "patch of the script": {"script.py": f"{PATCH}rule = 'mean'"},
    "patch behind a flag": {
        "script.py": "import torch.nn.functional as F\nif EDIT == 2:\n    F.patched_by_a_test = abs\nrule = 'mean'"
    },
    "call of a patch": {
        "script.py": "import tools\nEDIT == 2 and tools.patch()\nrule = 'mean'",
        "tools.py": "import torch\ndef patch():\n    setattr(torch.nn.functional, 'patched_by_a_test', abs)",
    },
    "patch that the script imports": {"script.py": "import tools\nrule = 'mean'", "tools.py": PATCH},
    "script sets a module's variable": {
        "lab.py": f"K = 0\n{RULE}K",
        "script.py": "import lab\nlab.K = EDIT\nrule = lab.rule",
    },
    "value without a hash": {"script.py": f"import threading\nS = [threading.local()]\nS = S * EDIT\n{RULE}S"},
    "variable of the data": {"script.py": f"C = {{'n': EDIT}}\n{DATA}C['n']\n{RULE}1"},
    "function behind an object": {
        "lab.py": "def a(updates, k):\n    return globals()['X']\nX = EDIT",
        "script.py": "import functools, lab\nrule = functools.partial(lab.a, k=1)",
    },
    "registered rule": {
        "lab.py": """
            import dataclasses
            from fedgen.aggregation.mean import Mean
            from fedgen.registry import register

            @register("rule", "lab")
            @dataclasses.dataclass(frozen=True, kw_only=True)
            class Lab(Mean):
                def minimum(self, f):
                    return EDIT

            rule = "lab"
        """
    },
}


@pytest.mark.parametrize("case", HARMLESS)
def test_an_edit_that_cannot_affect_a_run_changes_nothing(identity_of, case):
    assert changes_by(identity_of, HARMLESS[case]) == set()


@pytest.mark.ci
@pytest.mark.parametrize("case", AFFECTING)
def test_an_edit_that_may_affect_a_run_is_a_change(identity_of, case, monkeypatch):
    monkeypatch.setattr("torch.nn.functional.patched_by_a_test", None, raising=False)
    assert changes_by(identity_of, AFFECTING[case])


@pytest.mark.parametrize("start", [b"\xef\xbb\xbf", b"# coding: latin-1\n# caf\xe9\n", b"PATTERN = '\\d'\r\n"])
def test_a_script_is_read_as_python_reads_it(tmp_path, monkeypatch, start):
    script = ModuleType("__main__")
    script.__file__ = str(tmp_path / "script.py")
    monkeypatch.setitem(sys.modules, "__main__", script)
    monkeypatch.setattr("torch.patched_by_a_test", 1, raising=False)
    (tmp_path / "script.py").write_bytes(start + b"import torch\ntorch.patched_by_a_test = 1")
    assert patched_values([]) == {"the patch of torch.patched_by_a_test": 1}


@pytest.mark.ci
def test_settings_that_a_run_resolves_name_no_module(identity_of, tmp_path):
    identity_of({"lab.py": f"import importlib\n{RULE}importlib.import_module('json')", "stacked.py": "X = 1"})
    experiment = Experiment(aggregation={"rule": "lab:rule"}, training={"engine": "stacked"})
    assert CurrentCode().identity(experiment, tmp_path).files.keys() == {"lab"}


@pytest.mark.ci
def test_a_change_is_named(identity_of):
    assert changes_by(identity_of, AFFECTING["helper"]) == {"lab.helper"}


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize(
    ("name", "values", "is_compared"),
    [
        ("SLURM_JOB_ID", ("90041", "90042"), False),
        ("WANDB_RUN_ID", ("k3x9a1bc", "p07zq2mm"), False),
        ("SLURMD_NODENAME", ("gpu-01", "gpu-02"), False),
        ("SCRATCH", ("/scratch/90041", "/local/90042"), False),
        ("SLURM_ARRAY_TASK_ID", ("1", "2"), True),
        ("SLURM_PROCID", ("0", "1"), True),
        ("RANK", ("0", "1"), True),
        ("WORLD_SIZE", ("2", "4"), True),
        ("FROM_SCRATCH", ("0", "1"), True),
        ("TEMP", ("0.5", "2"), True),
    ],
)
@pytest.mark.parametrize("source", [f"{RULE}os.environ['NAME']", f"OUT = os.environ['NAME'] + '/log'\n{RULE}OUT"])
def test_jobs_differ_only_by_indices_ranks_and_sizes(identity_of, monkeypatch, name, values, is_compared, source):
    identities = []
    for value in values:
        monkeypatch.setenv(name, value)
        identities.append(identity_of({"lab.py": f"import os\n{source}".replace("NAME", name)}))
    assert bool(identities[0].changes_to(identities[1]).changed) == is_compared


@pytest.mark.ci
def test_an_array_index_counts_although_it_is_also_the_id_of_a_tracked_run(identity_of, monkeypatch):
    identities = []
    for index in "12":
        monkeypatch.setenv("WANDB_RUN_ID", index)
        identities.append(identity_of({"lab.py": f"FOLD = {index}\n{RULE}FOLD"}))
    assert identities[0].changes_to(identities[1]).changed == {"lab.FOLD"}


OF_ALLOCATION = (
    *("SLURM_CPUS_PER_TASK", "SLURM_MEM_PER_NODE", "SLURM_JOB_PARTITION", "OMP_NUM_THREADS", "WANDB_RUN_ID"),
    *("https_proxy", "NO_PROXY", "LD_LIBRARY_PATH"),
)
OF_RESULT = (
    *("SLURM_ARRAY_TASK_COUNT", "SLURM_NTASKS", "SLURM_JOB_NUM_NODES", "SLURM_LOCALID", "PBS_ARRAY_INDEX", "PMI_SIZE"),
    *("LOCAL_RANK", "LOCAL_WORLD_SIZE", "OMPI_COMM_WORLD_RANK", "PYTHONHASHSEED", "LANG"),
    *("USE_PROXY", "LD_STEPS", "NVIDIA_TF32_OVERRIDE"),
)


@pytest.mark.ci
@pytest.mark.parametrize("name", [*OF_ALLOCATION, *OF_RESULT])
def test_another_allocation_changes_nothing(identity_of, monkeypatch, name):
    identities = []
    for value in ("4", "8"):
        monkeypatch.setenv(name, value)
        identities.append(identity_of({"lab.py": f"import os\n{RULE}print(os.environ.get({name!r}))"}))
    assert bool(identities[0].changes_to(identities[1]).changed) == (name in OF_RESULT)


def test_a_job_id_within_a_word_is_ignored(identity_of, monkeypatch):
    identities = []
    for job in ("90041", "90042"):
        monkeypatch.setenv("SLURM_JOB_ID", job)
        identities.append(identity_of({"lab.py": f"import os\nTAG = 'job' + os.environ['SLURM_JOB_ID']\n{RULE}TAG"}))
    assert not identities[0].changes_to(identities[1]).changed


def test_a_removed_environment_variable_counts_beside_a_late_import(identity_of, monkeypatch):
    files = {
        "lab.py": "import os\ndef rule(updates):\n    import tools\n    return os.getenv('LAB_SCALE')",
        "tools.py": "",
    }
    without = identity_of(files)
    monkeypatch.setenv("LAB_SCALE", "2")
    assert identity_of(files).changes_to(without).changed == {"os.environ['LAB_SCALE']"}


@pytest.mark.ci
def test_a_record_of_an_earlier_version_is_compared_by_its_files_and_variables(identity_of):
    def as_recorded_earlier(files):
        identity = identity_of(files)
        return CodeIdentity(identity.files, identity.variables)

    module = {"lab.py": f"{RULE}1"}
    assert not as_recorded_earlier(module).changes_to(identity_of(module)).changed
    assert as_recorded_earlier(module).changes_to(identity_of({"lab.py": f"{RULE}1  # a comment"})).changed
    script = HARMLESS["seeds of a script"]["script.py"]
    earlier = as_recorded_earlier({"script.py": script.replace("EDIT", "1")})
    assert not earlier.changes_to(identity_of({"script.py": script.replace("EDIT", "2")})).changed
    assert earlier.changes_to(identity_of({"script.py": script.replace("EDIT", "1").replace("= 1", "= 3")})).changed
