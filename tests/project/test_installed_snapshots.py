"""A worker in pytest's process serves no module to later tests (tests/helpers/installed_snapshots.py)."""

import sys
from importlib import import_module

from installed_snapshots import uninstall_snapshot

from fedgen.server.pools.worker_records import setup_of

NET = "import torch\n\ndef net():\n    return torch.nn.Linear(64, 10)\n"


def test_a_later_package_may_have_the_name_of_a_module_that_was_sent(user_module, tiny, tmp_path):
    module = user_module("sent_once", NET)
    finders = list(sys.meta_path)
    setup_of(tiny(model={"name": "sent_once:net"}), (), local=True).install()
    assert sys.meta_path != finders

    uninstall_snapshot()

    del sys.modules["sent_once"]
    module.unlink()
    (tmp_path / "sent_once").mkdir()
    (tmp_path / "sent_once" / "__init__.py").write_text("IS_PACKAGE = True\n")
    assert import_module("sent_once").IS_PACKAGE
    assert sys.meta_path == finders
