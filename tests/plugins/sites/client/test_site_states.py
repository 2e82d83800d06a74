"""What participants have kept and given: a killed run goes on with it, also one of an earlier version."""

import shutil
from pathlib import Path
from typing import Any

import pytest
import sites
from messages import missing
from site_runs import experiment, joined, played  # noqa: F401
from sites import MemoryTransport, offer_to
from stored_runs import STORED

from fedgen import resume
from fedgen.plugins.sites.client.keys import write_keys
from fedgen.plugins.sites.client.request import Answer, Request
from fedgen.plugins.sites.export import export_own_model
from fedgen.wire import bundle, unbundle


@pytest.fixture
def stored(tmp_path: Path) -> Path:
    """A server and three participants of 305ab44 that ask a person, with new keys; all died after 2 of 4 rounds."""
    home = Path(shutil.copytree(STORED / "305ab44" / "sites", tmp_path / "study"))
    texts = [path for path in home.rglob("*") if path.suffix in (".json", ".toml")]
    for name in sites.NAMES:
        old = (home / f"{name}.pub").read_text().strip()
        (home / f"{name}.pub").unlink()
        write_keys(home / f"{name}.key", home / f"{name}.pub", name)
        for path in texts:
            path.write_text(path.read_text().replace(old, (home / f"{name}.pub").read_text().strip()))
    for path in texts:
        path.write_text(path.read_text().replace("/stored", str(home)))
    return home


def there(home: Path, **allow: Any) -> MemoryTransport:
    return MemoryTransport({name: sites.site(home, name, {"experiments": "ask", **allow}) for name in sites.NAMES})


@pytest.mark.release
@pytest.mark.parametrize("name", ["ditto", "gossip"])
def test_a_run_of_an_earlier_version_resumes(name: str, stored: Path, joined: Any, tmp_path: Path) -> None:
    transport = joined(there(stored))
    found = resume(stored / name)
    assert (found.state, found.rounds) == ("completed", 4)
    assert "waits" not in "".join(site.log.path.read_text() for site in transport.sites.values())
    model = export_own_model(transport.sites["bern"], tmp_path / "model")
    assert (model / "model.safetensors").exists()


@pytest.mark.ci
def test_answers_of_an_earlier_version_are_in_the_ledger(stored: Path, joined: Any) -> None:
    """Half of a run that may take all, and what is left for others."""
    transport = joined(there(stored, epsilon=1.0))
    assert resume(stored / "private").state == "completed"
    private = {"privacy": {"epsilon": 0.5, "unit": "sample"}, "training": {"steps": 1}}
    offer = bundle({"kind": "offer", "offer": offer_to(sites.NAMES, **private).record()}, {})
    for client, site in enumerate(transport.sites.values()):
        site.states.accept(site.states.store_offer(offer_to(sites.NAMES, **private)).stem)
        assert "earlier runs have spent an epsilon of 1" in site.answer(offer, {"client": client}).reply["refused"]


@pytest.mark.ci
def test_another_experiment_does_not_reduce_the_spent_budget(stored: Path) -> None:
    """One with more noise, under the name of a run of which only the epsilon is known."""
    site = sites.site(stored, "basel", {"epsilon": 1.0})
    (run,) = [path.parent.name for path in stored.glob("basel.state/runs/*/epsilon") if path.read_text() == "1.0"]
    weak = {"privacy": {"epsilon": 0.01, "unit": "sample"}, "training": {"steps": 1}, "federation": {"rounds": 2}}
    server = sites.Asking(site, offer_to(sites.NAMES, **weak), run)
    assert not missing(server.reply["refused"], "earlier runs", "epsilon of 1,")


@pytest.mark.ci
def test_a_killed_server_gets_the_noise_that_it_got_before(joined: Any, tmp_path: Path) -> None:
    """The run ends as if nothing had happened: with all rounds, and the epsilon that was promised."""
    asked = experiment(privacy={"epsilon": 1.0, "unit": "sample"}, training={"steps": 2})
    transport = joined(sites.shared_out(asked, tmp_path))
    transport.sites = {name: sites.site(tmp_path, name, {"epsilon": 1.0}) for name in sites.NAMES}
    usual, answers = transport.answered, []

    class Killed(BaseException):
        pass

    def answered(name: str, request: Request) -> Answer | str:
        found = usual(name, request)
        if unbundle(request.common)[0].get("round") == 1:
            answers.append(found)
            if len(answers) == 3:  # all have answered, and nobody has heard it
                raise Killed
        return found

    transport.answered = answered
    with pytest.raises(Killed):
        played(asked, tmp_path, sites.sites_file(tmp_path))
    transport.sites = {name: sites.site(tmp_path, name, {"epsilon": 1.0}) for name in sites.NAMES}
    found = resume(tmp_path / "sites")
    assert (found.state, found.rounds, answers[3:]) == ("completed", 3, answers[:3])
    assert found.privacy is not None
    assert found.privacy["epsilon"]["sample"] <= 1
