"""A snapshot that one process takes and another installs, by default after the project was moved away."""

import json
import pickle
from textwrap import dedent

import forked
from isolated_cluster import write_files

TAKE = """
import os, pickle, sys
import fedgen
from fedgen.server.pools.project.snapshot import snapshot_for
tables = {{}}
{script}
snapshot = snapshot_for(fedgen.Experiment(training={{"fit": fit}}, **tables), (), is_remote=True)
with open("../snapshot", "wb") as file:
    pickle.dump(snapshot, file)
"""

INSTALL = """
import json, os, pickle, sys
from dataclasses import replace
from fedgen.errors import FedgenError
os.environ["NODE"] = "1"
with open("../snapshot", "rb") as file:
    snapshot = pickle.load(file)
{before}
try:
    notes = snapshot.install()
    import mine
    print(json.dumps([{expression}, notes]))
except FedgenError as error:
    print(json.dumps(["refused", [str(error)]]))
"""


class Transfer:
    def __init__(self, folder):
        self.folder, self.project = folder, folder / "project"
        (folder / "node").mkdir()

    def take(self, files, script=""):
        """Take the snapshot in a driver that runs `script`, for the function `fit` of the module `mine`."""
        write_files(self.project, files)
        script = dedent(script) + "\nimport mine\nfit = globals().get('fit', mine.fit)"
        ended = forked.python(TAKE.format(script=script), self.project)
        assert ended.returncode == 0, ended.stderr
        return pickle.loads((self.folder / "snapshot").read_bytes())

    def install(self, expression="mine.fit()", on_node=None, before="", shares_disk=False):
        """Return the value of an expression and the notes on a node, which has the files `on_node` in the project."""
        if self.project.exists() and not shares_disk:
            self.project.rename(self.folder / "moved")
        write_files(self.project, on_node or {})
        ended = forked.python(INSTALL.format(expression=expression, before=before), self.folder / "node")
        assert ended.returncode == 0, ended.stderr
        return json.loads(ended.stdout)

    def names(self, paths):
        return {str(path).removeprefix(f"{self.project}/") for path in paths}
