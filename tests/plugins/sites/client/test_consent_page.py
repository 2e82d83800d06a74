"""What a person reads who accepts an experiment says what will happen."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import sites
from messages import missing

from fedgen.plugins.sites.client.check import try_offer
from fedgen.plugins.sites.client.consent import describe_offer
from fedgen.plugins.sites.client.site import Site

Explained = Callable[..., dict[str, str]]


@pytest.fixture
def site(tmp_path: Path) -> Site:
    random = np.random.default_rng(0)
    samples = {"x": random.random((60, 1, 8, 8)).astype("float32"), "y": random.integers(0, 10, 60)}
    np.savez(tmp_path / "basel.npz", **samples)
    return sites.site(tmp_path, "basel", {"epsilon": 9.0})


def explained(site: Site, **tables: Any) -> dict[str, str]:
    offer = sites.offer_to(sites.NAMES, **tables)
    site.states.store_offer(offer)
    return describe_offer(site, try_offer(site, offer))


PRIVATE = {"privacy": {"unit": "sample", "epsilon": 2.0}, "federation": {"rounds": 5}}


@pytest.mark.ci
def test_the_page_states_the_noise_and_its_privacy_cost(site: Site, tmp_path: Path) -> None:
    words = explained(site, **PRIVATE)
    assert "epsilon 2, delta 1e-05" in words["What protects it"]
    assert not missing(words["What it costs"], "epsilon 9", "0 is spent", "2 after")
    assert "The training loss" not in words["What leaves this site"], "a loss would break the promise"
    open_site = sites.site(tmp_path, "basel")
    words = explained(open_site)
    assert words["What protects it"].startswith("Nothing")
    assert "The training loss" in words["What leaves this site"]
    assert words["How often"].startswith("100 times")


@pytest.mark.ci
def test_the_page_names_the_changes_since_the_last_accepted_experiment(site: Site) -> None:
    assert "first experiment" in explained(site, **PRIVATE)["What is new"]
    offer = sites.offer_to(sites.NAMES, **PRIVATE)
    site.states.accept(offer.digest)
    assert "first experiment" in explained(site, **PRIVATE)["What is new"], "it is the one that was accepted"
    longer = {**PRIVATE, "federation": {"rounds": 6}}
    changes = explained(site, **longer)["What is new"]
    assert not missing(changes, offer.digest[:16], "federation.rounds is 6 (was 5)")


@pytest.mark.release
def test_the_page_describes_each_kind_of_training(tmp_path: Path, site: Site) -> None:
    site = sites.site(tmp_path, "basel")
    gossip = explained(site, federation={"mode": "gossip", "rounds": 3}, gossip={"topology": "complete"})
    assert "relays it encrypted" in gossip["Who can read it"]
    bytewise = explained(site, training={"method": "spsa"})
    assert "1 B each" in bytewise["How often"]
    assert "as a few bytes" in bytewise["What leaves this site"]
    secure = explained(site, privacy={"sums": "secure"})
    assert "learns only the sum of all answers" in secure["Who can read it"]
    assert not missing(secure["What protects it"], "sum of 2 or more", "3 sites")
    server = explained(site, privacy={"unit": "participant", "epsilon": 4.0})
    assert "not against the server" in server["What protects it"]


def visits(path: Path, ages: range) -> dict[str, str]:
    """A table, as the server names it."""
    path.write_text("age,outcome\n" + "".join(f"{age},{('home', 'ward')[age % 2]}\n" for age in ages))
    return {"name": "table", "path": str(path)}


@pytest.mark.ci
def test_a_check_shows_the_numbers_of_this_site(tmp_path: Path) -> None:
    visits(tmp_path / "basel.csv", range(30, 70))
    offer = sites.offer_to(sites.NAMES, visits(tmp_path / "test.csv", range(20, 91)))
    output = "\n".join(try_offer(sites.site(tmp_path, "basel", data="basel.csv"), offer).sentences)
    assert "30 to 69" in output


@pytest.mark.ci
def test_a_question_is_not_described_as_training(tmp_path: Path) -> None:
    visits(tmp_path / "basel.csv", range(30, 70))
    test = visits(tmp_path / "test.csv", range(20, 91))
    site = sites.site(tmp_path, "basel", data="basel.csv")
    before = sites.offer_to(sites.NAMES, test)
    site.states.store_offer(before)
    site.states.accept(before.digest)
    question = sites.offer_to(sites.NAMES, test, training={"method": {"name": "question", "ask": "count"}}, model={})
    trial = try_offer(site, question)
    words = describe_offer(site, trial)
    assert "train" not in " ".join([*trial.sentences, words["With whom"]]).lower()
    assert words["What protects it"].startswith("Groups of fewer than 10 rows are withheld")
    assert not missing(words["What is new"], "everything", "method 'sgd'")


@pytest.mark.ci
@pytest.mark.parametrize(
    ("ggeur", "privacy", "words"),
    [
        ({}, {}, "exact mean and covariance of each class, which identify every sample"),
        ({"epsilon": 4.0, "clip": 5.0}, {}, "covariance of each class, with noise"),
        ({}, {"sums": "secure"}, "covariance of each class, within a secure sum"),
    ],
)
def test_the_page_says_how_class_statistics_leave(
    site: Site, tmp_path: Path, ggeur: dict[str, float], privacy: dict[str, str], words: str
) -> None:
    site = sites.site(tmp_path, "basel", {"tell": ["label_counts", "class_statistics"]})
    page = explained(site, training={"wrappers": [{"name": "ggeur", **ggeur}]}, privacy=privacy)
    assert words in page["What leaves this site"]
    assert ("Never a sample" in page["What leaves this site"]) == ("exact" not in words)
    assert "covariance" not in explained(site)["What leaves this site"]
