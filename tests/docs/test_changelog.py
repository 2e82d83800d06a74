"""The changelog has the structure that CONTRIBUTING.md describes, and leads to every earlier version."""

import re

import pytest
from paths import ROOT

from fedgen.version import PROTOCOLS

CHANGELOG = (ROOT / "CHANGELOG.md").read_text("utf-8")
ARCHIVE = (ROOT / "docs/changelog-archive.md").read_text("utf-8")

ORDER = [
    "Highlights",
    "Upgrade steps for everyone",
    "Upgrade steps by feature",
    "Corrected results",
    "Added",
    "Changed",
    "Removed",
    "Fixed",
    "Security",
]
MOST_HIGHLIGHTS = 5


def sections(text: str, level: str) -> list[tuple[str, str]]:
    """Return the headings of a level such as "##", each with its text."""
    _, *parts = re.split(rf"(?m)^{level} (.+)\n", text)
    return list(zip(parts[::2], parts[1::2], strict=True))


def versions(text: str) -> list[str]:
    return re.findall(r"(?m)^## \[(\d+\.\d+)\.0\] - \d{4}-\d\d-\d\d$", text)


VERSIONS = {heading: text for heading, text in sections(CHANGELOG, "##") if heading != "Earlier versions"}
RELEASED = [heading for heading in VERSIONS if heading != "Unreleased"]


@pytest.mark.parametrize("version", RELEASED)
def test_a_version_begins_with_at_most_five_highlights(version: str) -> None:
    assert VERSIONS[version].lstrip().startswith("### Highlights\n")
    highlights = dict(sections(VERSIONS[version], "###"))["Highlights"]
    assert 1 <= len(re.findall(r"(?m)^- ", highlights)) <= MOST_HIGHLIGHTS


@pytest.mark.parametrize("version", VERSIONS)
def test_the_sections_of_a_version_are_in_order(version: str) -> None:
    headings = [heading for heading, _ in sections(VERSIONS[version], "###")]
    assert headings == [heading for heading in ORDER if heading in headings]


@pytest.mark.parametrize("version", VERSIONS)
def test_each_further_upgrade_step_is_listed_under_a_feature(version: str) -> None:
    steps = dict(sections(VERSIONS[version], "###")).get("Upgrade steps by feature", "")
    assert not re.search(r"(?m)^[-|] ", steps.partition("#### ")[0])


def test_each_version_is_in_the_changelog_or_its_archive() -> None:
    """Version 0.1 has no earlier one from which it could differ."""
    assert versions(CHANGELOG) + versions(ARCHIVE) == [version for version in reversed(PROTOCOLS) if version != "0.1"]


def test_the_anchor_of_an_archived_version_still_leads_to_it() -> None:
    for heading, _ in sections(ARCHIVE, "##"):
        anchor = re.sub(r"[^\w -]", "", heading).replace(" ", "-")
        assert re.search(rf'<a id="{anchor}"></a>\[[\d.]+\]\(docs/changelog-archive.md#{anchor}\)', CHANGELOG), heading
