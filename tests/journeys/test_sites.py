"""Sites on a real SuperLink. The person at the server and those at the sites can follow docs/howto/sites.md."""

import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from socket import create_server

import pytest
from documents import commands, fences, shape_of
from heads import wait_for_port
from paths import ROOT
from site_tables import write_table
from sites import NAMES
from sockets import listening
from superlink_runs import experiment, studies  # noqa: F401

from benchmarks.helpers.superlink import Study, wait
from fedgen import run
from fedgen.plugins.sites.server.agreement import own_samples
from fedgen.plugins.sites.server.sites_file import SitesFile
from fedgen.server.experiment_file import load_experiment

pytestmark = [pytest.mark.ci, pytest.mark.needs("superlink")]

DIGEST = re.compile(r"\b[0-9a-f]{16}\b")


def test_two_sites_reach_the_model_of_the_simulation(studies: list[Study], tmp_path: Path) -> None:
    asked, names = experiment(data={"clients": 2}), NAMES[:2]
    study = Study(tmp_path, asked, names)
    studies.append(study)
    study.link()
    for name in names:
        study.join(name)
    wait_for_port(study.port)
    wait(lambda: study.fedgen("sites", "status", "--sites", str(study.sites)).count("connected since") == len(names))
    study.run("played")
    expected = run(asked, tmp_path / "simulated")
    wait(lambda: study.rounds("played") > 0, "no round was played")
    opened = {name: listening([process.pid]) for name, process in study.processes.items()}
    assert opened == {"link": {("127.0.0.1", study.port)}, **{name: set() for name in (*names, "played")}}
    assert study.ended("played") == 0, study.said("played")
    assert study.result("played")["sha256"] == expected.sha256


class Followed(Study):
    """All persons in one folder, with the document alone."""

    def __init__(self, home: Path) -> None:
        self.home, self.names, self.processes = home, NAMES, {}
        self.sites = home / "study/sites.toml"
        with create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        sections = (ROOT / "docs/howto/sites.md").read_text().split("\n## ")
        self.sections = {text.partition("\n")[0]: text for text in sections}

    def section(self, title: str, name: str = "basel") -> str:
        """As another participant reads it."""
        text = self.sections[title].replace("study.example:443", self.address).replace("basel", name)
        return text if name == "basel" else text.replace("visits.csv", f"{name}.csv").replace('"ask"', '"any"')

    def answer(self, words: list[str]) -> list[str]:
        """What a command prints, whether or not it fails."""
        command = self.command(*words[1:])
        done = subprocess.run(command, cwd=self.home, capture_output=True, text=True, env=self.env, check=False)
        return (done.stdout + done.stderr).splitlines()


@pytest.fixture
def study(tmp_path: Path) -> Iterator[Followed]:
    followed = Followed(tmp_path)
    yield followed
    followed.close()


def alike(shown: str, printed: str) -> bool:
    """Whether a line of the document is one that is printed, whatever its numbers and digests."""
    return re.fullmatch(shape_of(DIGEST.sub("0", shown)), DIGEST.sub("0", printed)) is not None


def test_the_documented_commands_of_server_and_sites_work(study: Followed) -> None:
    home = study.home
    server = study.section("At the server")
    begin, *letting_in, playing = [words for _, words in commands(server) if words[0] == "fedgen" and len(words) > 3]
    study.fedgen(*begin[1:])
    study.link()
    write_table(home / "study/test.csv", 200, ["day", "heart", "kidney"])
    write_table(home / "visits.csv", 400, ["day", "heart", "kidney"])
    write_table(home / "bern.csv", 300, ["day", "heart"])  # it lacks a category
    write_table(home / "chur.csv", 150, ["day", "heart", "kidney"], ";")
    mistaken = (home / "visits.csv").read_text().splitlines()
    mistaken[18] = f"{mistaken[18].rpartition(',')[0]},hoem"
    right = (home / "visits.csv").read_text()
    (home / "visits.csv").write_text("\n".join(mistaken) + "\n")
    shutil.copy(home / "study/ca.crt", home)
    for name in NAMES:
        text = study.section("At a site", name)
        initialising, exporting, _ = [words for _, words in commands(fenced(text, "sh")) if words[0] == "fedgen"]
        study.fedgen(*initialising[1:])
        (file,) = fences(text, "text")
        (home / f"{name}.toml").write_text(file.text)
    for words in letting_in:
        study.fedgen(*words[1:])
    study.edit(study.sites, address=study.address)
    (home / "experiment.toml").write_text(fences(server, "toml")[0].text)

    joining, deciding = [fence.text.splitlines() for fence in fences(study.section("At a site"), "console")]
    for name in NAMES:
        study.start(name, *study.command("site", "join", f"{name}.toml"))
    study.start("played", *study.command(*playing[1:]))
    wait(lambda: "fedgen site accept" in study.said("basel"), study.said("played"))
    printed = study.said("basel").splitlines()
    assert [line for line in joining[1:] if not any(alike(line, each) for each in printed)] == []
    (digest,) = {*DIGEST.findall(study.said("basel"))}
    while deciding:
        words = DIGEST.sub(digest, deciding.pop(0)).removeprefix("$ ").split()
        printed = study.answer(words)
        while deciding and not deciding[0].startswith("$ "):  # the document shows some of the lines
            shown = deciding.pop(0)
            places = [place for place, line in enumerate(printed) if alike(shown, line)]
            assert places, (shown, printed)
            del printed[: places[0] + 1]
        (home / "visits.csv").write_text(right)
    assert study.ended("played") == 0, study.said("played")
    assert "completed after 20 rounds" in study.said("played")
    study.fedgen(*exporting[1:])
    assert (home / exporting[-1] / "card.json").exists()


def fenced(text: str, language: str) -> str:
    return "\n".join(f"```{language}\n{fence.text}```\n" for fence in fences(text, language))


def test_the_schema_is_found(study: Followed, monkeypatch: pytest.MonkeyPatch) -> None:
    home, server = study.home, study.section("At the server")
    study.fedgen("sites", "init", "study")
    write_table(home / "study/test.csv", 200, ["day", "heart", "kidney"])
    text = study.section("A common schema")
    (drafting,) = [words for _, words in commands(fenced(text, "sh"))]
    study.fedgen(*drafting[1:])
    lines = study.sites.read_text().replace("names = []", 'names = ["basel"]').splitlines()
    (line,) = fences(text, "text")
    study.sites.write_text("\n".join(line.text if each.startswith("test = ") else each for each in lines))
    (home / "experiment.toml").write_text(fences(server, "toml")[0].text)
    monkeypatch.chdir(home)
    schema = own_samples(load_experiment(Path("experiment.toml")), SitesFile.read(study.sites)).schema
    assert schema is not None
    assert schema.columns[0].declared
