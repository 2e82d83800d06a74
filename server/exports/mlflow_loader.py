"""Loads an exported folder for `mlflow.pyfunc.load_model`.

MLflow imports a loader by its name. This one has a name of its own, as many programs have imported another model.py.
"""

import sys
from hashlib import sha256
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any


def _load_pyfunc(folder: str) -> Any:
    code = Path(folder, "model.py")
    name = f"model_{sha256(code.read_bytes()).hexdigest()}"
    if name not in sys.modules:
        spec = spec_from_file_location(name, code)
        assert spec is not None
        assert spec.loader is not None
        sys.modules[name] = module_from_spec(spec)
        spec.loader.exec_module(sys.modules[name])
    return sys.modules[name]._load_pyfunc(folder)
