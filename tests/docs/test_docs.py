"""What the documents say is true: experiments parse, commands exist, and links lead somewhere.

tests/journeys runs their programs. `make reference` writes the tables of docs/reference/ anew.
"""

import json
import re
import shlex
import subprocess
import sys
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import fields
from functools import cache, partial
from io import StringIO
from pathlib import Path
from typing import get_args

import pytest
from bibliography import source_lists
from documents import DOCUMENTS, FENCED, commands, fences, names, shape_of, spans
from historical_table import historical_table
from paths import ROOT
from references import names_of_parts, starter, starter_for

import fedgen
from fedgen import registry
from fedgen.contracts.targets import ORDINARY
from fedgen.derived_defaults import Stage
from fedgen.errors import SettingError
from fedgen.federation.target_checks import target_types
from fedgen.plugins.tables.declared.schema_file import declaration_of
from fedgen.server.cli import parser
from fedgen.server.commands.listing import key_table, listing
from fedgen.server.commands.starters import STARTERS, STORED, written_for
from fedgen.server.run.result import Result
from fedgen.server.study.planning.plan import plan_runs
from fedgen.server.study.planning.sweep_settings import parse_sweep
from fedgen.settings import combinations
from fedgen.settings.parsing import parse_experiment, parse_toml, parse_values
from fedgen.settings.stored_parts import read_parts

GUIDES = [ROOT / "docs/start.md", *sorted(ROOT.glob("docs/howto/*.md"))]
EXAMPLES = sorted(ROOT.glob("examples/*.toml"))


LANGUAGES = {"console", "json", "python", "sh", "text", "toml"}
FOLDERS = ("benchmarks", "clients", "deploy", "docs", "examples", "fedgen", "server", "tests")
LINK = re.compile(r"\]\(([^)\s]+)\)")
TABLE = re.compile(r"(<!-- begin table .*?-->\n).*?(<!-- end table -->)", re.DOTALL)
PAPER_TITLE = re.compile(r"(?<=, )[A-Z][^,.\n]{20,}, (?=\[arXiv|NeurIPS|NDSS)")


def fence_problems(text: str) -> list[str]:
    """Fences that no check would look at."""
    unknown = [
        f"line {each.line}: a block in {each.language!r}" for each in fences(text) if each.language not in LANGUAGES
    ]
    return unknown + (["a block is not closed"] if len(re.findall("^```", text, re.MULTILINE)) % 2 else [])


def experiment_problems(text: str) -> list[str]:
    """TOML blocks that are no experiment."""
    found = []
    for fence in fences(text, "toml"):
        try:
            check_experiment(fence.text, f"line {fence.line}")
        except SettingError as error:
            found.append(str(error))
    return found


def check_experiment(text: str, source: str) -> None:
    """Raises SettingError if the text is no experiment, no study of possible ones, and no schema of a table."""
    tables = parse_toml(text, source)
    if "columns" in tables:
        declaration_of(text, Path(source))
    elif "sweep" in tables:
        plan_runs(tables, parse_sweep(tables.pop("sweep"), source), source)
    else:
        parse_experiment(text, source)


def command_problems(text: str) -> list[str]:
    """Commands of fedgen and make that do not exist or have no such options, keys or files."""
    found = []
    for line, (program, *arguments) in commands(text):
        name = Path(program).name
        check = {"fedgen": fedgen_problem, "make": make_problem}.get(name)
        problem = check(arguments) if check else ""
        if problem:
            found.append(f"line {line}: {shlex.join([name, *arguments])}: {problem}")
    return found


def fedgen_problem(arguments: list[str]) -> str:
    output = StringIO()
    try:
        with redirect_stderr(output), redirect_stdout(output):
            parsed = parser().parse_args(arguments)
    except SystemExit as end:
        return output.getvalue() if end.code else ""
    try:
        given = [parse_values(text) for text in getattr(parsed, "set", [])]
        is_app = getattr(parsed, "file", "").endswith("/")
        text = '[training]\nmethod = "flower_app"' if is_app else starter()
        named = {"training.fit.name": "mine:fit"} if any(key.startswith("training.fit.") for key, _ in given) else {}
        parse_experiment(text, overrides=named | {key: values[0] for key, values in given})
    except SettingError as error:
        return str(error)
    file = Path(getattr(parsed, "file", ""))
    return f"{file} does not exist" if file.parts[:1] == ("examples",) and not (ROOT / file).exists() else ""


def make_problem(arguments: list[str]) -> str:
    known = re.findall(r"^([a-z]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    unknown = [word for word in arguments if "=" not in word and word not in known]
    return f"no target {unknown}" if unknown else ""


def link_problems(text: str, home: Path) -> list[str]:
    """Relative links, anchors and files of the repository named in a sentence that do not exist."""
    found = []
    for target in LINK.findall(re.sub(r"`[^`\n]*`", "", FENCED.sub("", text))):
        path, _, anchor = target.partition("#")
        file = home / path if path else None
        if "://" in target:
            continue
        if file is not None and not file.exists():
            found.append(f"{target}: no such file")
        elif anchor and anchor not in anchors(file.read_text() if file else text):
            found.append(f"{target}: no such heading")
    for span in spans(text):
        if re.fullmatch(rf"({'|'.join(FOLDERS)})/[\w./-]+\.\w+", span) and not (ROOT / span).exists():
            found.append(f"{span}: no such file")
    return found


def anchors(text: str) -> set[str]:
    """Headings as GitHub names them."""
    headings = re.findall(r"^#+ (.+)$", FENCED.sub("", text), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def name_table() -> str:
    """The public names of fedgen, each with the first sentence of its docstring."""
    rows = ["| name | what it is |", "| --- | --- |"]
    for name in fedgen.__all__:
        if name != "__version__":
            rows.append(f"| `{name}` | {registry.summary(getattr(fedgen, name))} |")
    return "\n".join(rows) + "\n"


def combination_tables() -> str:
    """The table of combinations by verdict, and what the components declare."""
    lines = []
    for verdict, heading in {"refused": "Refused", "unused": "Refused settings", "note": "Known to do badly"}.items():
        lines += [f"## {heading}", "", "| feature | with | reason | instead |", "| --- | --- | --- | --- |"]
        for row in (row for row in combinations.TABLE if row.verdict == verdict):
            first, *others = (feature.title for feature in row.features)
            remedy = row.remedy.replace("{them}", "it")
            new = " (new runs only)" if row.stage is combinations.Stage.NEW_RUN and verdict != "note" else ""
            lines.append(f"| {first} | {' and '.join(others)}{new} | {row.reason} | {remedy} |")
        lines.append("")
    lines += ["## Declared by components", "", "| component | needs | refuses |", "| --- | --- | --- |"]
    for kind in ("partition", "method", "wrapper", "release", "attack"):
        for name, member in registry.members(kind).items():
            kinds = ORDINARY if kind == "release" else target_types(kind, name, member)
            needs = [] if set(kinds) >= set(ORDINARY) else [f"{' or '.join(kinds)} as targets"]
            needs += ["a server"] if getattr(member, "modes", None) == {"star"} else []
            keys = [
                f"`{key}`" for idle in getattr(member, "ignored_settings", ()) if idle.refused for key in idle.settings
            ]
            if needs or keys:
                lines.append(f"| {kind} `{name}` | {', '.join(needs)} | {', '.join(keys)} |")
    return "\n".join(lines) + "\n"


def without_repeated_parameters(table: str) -> str:
    """Replace the rows that a component shares with an earlier one by a row that names them, if there are several."""
    header, *components = re.split(r"\n(?=\| `)", table)
    lines = [header]
    described: dict[str, list[str]] = {}
    for component in components:
        summary, *rows = component.split("\n")
        lines.append(summary)
        for source, source_rows in described.items():
            shared = [row for row in rows if row in source_rows]
            if len(shared) > 1:
                lines.append(f"| | {', '.join(map(row_name, shared))} | | | as for {source} |")
                rows = [row for row in rows if row not in shared]
        lines += rows
        described[row_name(summary)] = rows
    return "\n".join(lines)


def row_name(row: str) -> str:
    """Return the first cell of a table's row that is not empty."""
    return row.lstrip("| ").partition(" |")[0]


CONFIGURATION_PAGES = {
    "experiment": (),
    "data": ("dataset", "partition", "feature_skew", "text_encoder", "tokenizer", "encoder", "augmentation"),
    "model": ("model", "subset", "loss", "metric", "gan_networks", "objective"),
    "training": ("method", "wrapper", "optimizer", "schedule", "engine", "compression"),
    "federation": ("server_optimizer", "selection"),
    "gossip": ("topology",),
    "virtual_time": ("distribution",),
    "faults": (),
    "aggregation": ("rule", "rule_wrapper"),
    "privacy": ("release",),
    "byzantine": ("attack",),
    "runtime": (),
    "tracking": ("observer",),
}
"""Section of the experiment file -> the kinds of components that its page lists."""


@cache
def configuration_tables() -> dict[str, str]:
    """The tables of `fedgen schema --markdown` by their headings, with shared parameters described once."""
    text = "\n\n".join(map(without_repeated_parameters, key_table().split("\n\n")))
    return {heading: body.strip() for heading, body in re.findall(r"(?ms)^### (\S+)$(.*?)(?=^### |\Z)", text)}


def configuration_page(section: str) -> str:
    tables = configuration_tables()
    components = [f"## {kind}\n\n{tables[kind]}" for kind in CONFIGURATION_PAGES[section]]
    return "\n\n".join([tables[f"[{section}]"], *components]) + "\n"


def configuration_index() -> str:
    rows = ["| section | contents | components |", "| --- | --- | --- |"]
    for section, kinds in CONFIGURATION_PAGES.items():
        summary = configuration_tables()[f"[{section}]"].partition("\n")[0]
        links = ", ".join(f"[{kind}](configuration/{section}.md#{kind})" for kind in kinds)
        rows.append(f"| [`{section}`](configuration/{section}.md) | {summary} | {links} |")
    return "\n".join(rows) + "\n"


def reference_lists() -> str:
    """The sources of the components. A paper that is cited again keeps its authors, link and year."""
    cited: set[str] = set()

    def first_mention(title: re.Match[str]) -> str:
        if title[0] in cited:
            return ""
        cited.add(title[0])
        return title[0]

    return PAPER_TITLE.sub(first_mention, source_lists())


TABLES = {
    ROOT / "docs/reference/combinations.md": combination_tables,
    ROOT / "docs/reference/configuration.md": configuration_index,
    **{
        ROOT / f"docs/reference/configuration/{name}.md": partial(configuration_page, name)
        for name in CONFIGURATION_PAGES
    },
    ROOT / "docs/reference/python.md": name_table,
    ROOT / "docs/references.md": reference_lists,
    ROOT / "docs/reference/earlier-settings.md": historical_table,
}
"""Documents with a table of what the code has."""


def with_table(text: str, table: str) -> str:
    """A document with its table as the code has it now."""
    renewed, count = TABLE.subn(lambda match: f"{match[1]}\n{table}\n{match[2]}", text)
    assert count == 1, "the document lacks the two marker comments of its table"
    return renewed


def stored() -> dict[Path, str]:
    """What `fedgen init` copies and `fedgen list` prints, as settings and parts have it now."""
    starters = {written_for(purpose): starter_for(purpose) for purpose in STARTERS}
    parts = json.dumps(names_of_parts(), indent=1, sort_keys=True) + "\n"
    return {
        written_for(None): starter(),
        **starters,
        STORED: listing() + "\n",
        ROOT / "fedgen/settings/parts.json": parts,
    }


@pytest.mark.ci
def test_stored_texts_are_current() -> None:
    for path, text in stored().items():
        assert path.read_text("utf-8") == text, "make reference writes it"


@pytest.mark.parametrize("document", DOCUMENTS, ids=names(DOCUMENTS))
def test_code_blocks_commands_and_links_of_a_document_are_valid(
    document: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(ROOT / "examples")  # as if the experiments were files there
    text = document.read_text()
    problems = [
        *fence_problems(text),
        *experiment_problems(text),
        *command_problems(text),
        *link_problems(text, document.parent),
    ]
    assert problems == []


def test_documents_and_examples_are_there() -> None:
    expected = {"README.md", "CONTRIBUTING.md", "CHANGELOG.md"}
    expected |= {f"docs/{name}.md" for name in ("start", "design", "reference/configuration", "reference/run-folder")}
    assert expected <= set(names(DOCUMENTS))
    assert "examples/quickstart.toml" in names(EXAMPLES)


def test_every_document_is_reached_from_the_readme() -> None:
    """Through any number of links."""
    reached, left = set[Path](), [ROOT / "README.md"]
    while left:
        document = left.pop()
        if document not in reached:
            reached.add(document)
            paths = [target.partition("#")[0] for target in LINK.findall(FENCED.sub("", document.read_text()))]
            left += [(document.parent / path).resolve() for path in paths if re.fullmatch(r"[\w./-]+\.md", path)]
    assert set(DOCUMENTS) - reached == set()


@pytest.mark.ci
def test_the_configuration_pages_have_every_section_and_kind() -> None:
    listed = [heading for section, kinds in CONFIGURATION_PAGES.items() for heading in (f"[{section}]", *kinds)]
    assert sorted(listed) == sorted(configuration_tables())


@pytest.mark.parametrize("guide", GUIDES, ids=names(GUIDES))
def test_a_guide_begins_with_a_program_and_ends_with_its_limits(guide: Path) -> None:
    text = guide.read_text()
    starts_a_command = guide.stem in ("five-methods", "flower", "sites")
    assert fences(text)[0].language == "python" or starts_a_command
    assert re.findall(r"(?m)^## .*", FENCED.sub("", text))[-1] == "## Limits"


@pytest.mark.parametrize("document", TABLES, ids=names([*TABLES]))
def test_table_is_current(document: Path) -> None:
    text = document.read_text()
    current = with_table(text, TABLES[document]())
    assert text == current, "the table is stale; write it anew with: make reference"


@pytest.mark.parametrize("call", ["check_federation", "run_round"])
def test_the_call_chains_of_the_design_name_functions_that_exist(call: str) -> None:
    chain = next(each for each in fences((ROOT / "docs/design.md").read_text(), "text") if call in each.text)
    for call, file, *stage in map(str.split, chain.text.splitlines()):
        assert {*stage} <= {*get_args(Stage)}
        for name in call.split("."):
            assert re.search(rf"\b(def|class) {name}\b", (ROOT / file).read_text()), call


@pytest.mark.parametrize("kind", ["loss", "metric"])
def test_the_table_of_targets_lists_every_loss_and_metric(kind: str) -> None:
    """The text below the table names the further kinds of targets that three of them take."""
    further = {
        "absolute_error": {"classes", "labels"},
        "mean_squared_error": {"classes", "labels"},
        "binary_cross_entropy": {"classes", "masks"},
    }
    table = (ROOT / "docs/reference/data.md").read_text().partition("## Targets\n\n")[2].partition("\n\n")[0]
    for name, member in registry.members(kind).items():
        listed = {row.split("`")[1] for row in table.splitlines() if f"`{name}`" in row}
        assert listed | further.get(name, set()) == set(target_types(kind, name, member)), name


def test_json_object_has_the_fields_of_a_result() -> None:
    (fence,) = fences((ROOT / "docs/reference/run-folder.md").read_text(), "json")
    apart = {"folder", "objects", "records", "report"}
    assert set(json.loads(fence.text)) == {field.name for field in fields(Result)} - apart | {"run"}


@pytest.mark.ci
@pytest.mark.parametrize("example", EXAMPLES, ids=names(EXAMPLES))
def test_example_experiment_is_valid(example: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(example.parent)
    check_experiment(example.read_text(), example.name)


@pytest.mark.parametrize("page", ["fedsyn", "embeddings", "spsa", "flag", "robustness", "gossip"])
def test_the_page_of_a_method_begins_with_a_short_program(page: str) -> None:
    first = fences((ROOT / f"docs/howto/{page}.md").read_text())[0]
    assert first.language == "python"
    assert first.text.count("\n") <= 30


def test_readme_counts_the_registered_components() -> None:
    """The attack "none" and the topology "file" are named apart."""
    counts = {"aggregation rules": ("rule", 0), "attacks": ("attack", 1), "topologies": ("topology", 1)}
    for words, (kind, apart) in counts.items():
        (count,) = re.findall(rf"(\d+) {words}", (ROOT / "README.md").read_text())
        assert int(count) == len(registry.members(kind)) - apart, kind


@pytest.mark.parametrize(
    ("line", "printed", "alike"),
    [
        ("1/9 rounds | 33 ms a round", "12/100 rounds | 1.5 s a round", True),
        ("1/9 rounds (best 3 %)", "12/100 rounds (chosen 3 %)", False),
        ("... files already formatted", "191 files already formatted", True),
        ("Success: no issues found in 84 source files", "Success: no issues found in 191 source files", True),
        ("runs/quickstart-20261125-004726/report.html", "runs/quickstart-20270101-000000/report.html", True),
        ("All checks passed!", "Found 1 error.", False),
    ],
)
def test_example_output_is_compared_by_its_pattern(line: str, printed: str, alike: bool) -> None:
    assert bool(re.fullmatch(shape_of(line), printed)) is alike


@pytest.mark.parametrize(
    "text",
    [
        "```py\nraise ValueError\n```\n",
        "```\nfedgen nonsense\n```\n",
        "text\n```sh\nfedgen run x.toml\n",
        "```toml\n[data]\nclient = 3\n```\n",
        "```toml\nnot TOML\n```\n",
        "```console\n$ fedgen nonsense\n```\n",
        "```sh\nfedgen run x.toml --jsonn\n```\n",
        "```sh\nfedgen run\n```\n",
        "```sh\nX=1 .venv/bin/fedgen run \\\n  x.toml --set training.epoch=2 | cat\n```\n",
        "```sh\nfedgen run examples/nonsense.toml\n```\n",
        "```sh\ncd x && make nonsense\n```\n",
        "Type `fedgen nonsense`.",
        "See [this](nonsense.md).",
        "![picture](docs/images/nonsense.png)",
        "See [this](#nonsense).",
        "See [this](README.md#nonsense).",
        "See `fedgen/nonsense.py`.",
    ],
)
def test_an_error_in_a_document_is_found(text: str) -> None:
    checks = [fence_problems(text), experiment_problems(text), command_problems(text), link_problems(text, ROOT)]
    assert sum(map(len, checks)) == 1


def test_a_correct_document_passes() -> None:
    text = (
        "# A heading, and more\n\n[up](#a-heading-and-more) [out](https://example.org/x) `fedgen list rule`\n\n"
        "```console\n$ A=1 fedgen run x.toml --set training.epochs=2 | tail -1\nfedgen nonsense\n```\n"
        '```toml\n[aggregation]\nrule = "median"\n```\n'
    )
    checks = [fence_problems(text), experiment_problems(text), command_problems(text), link_problems(text, ROOT)]
    assert checks == [[], [], [], []]


def test_only_equal_parameters_are_described_once() -> None:
    shared = ["| | `x` | number | `1` | width |", "| | `y` | number | `2` | height |"]
    first = ["header", "| `a` | | | | First. |", *shared, "| | `z` | number | `3` | depth |"]
    second, other_default = "| `b` | | | | Second. |", "| | `z` | number | `4` | depth |"
    table = without_repeated_parameters("\n".join([*first, second, *shared, other_default]))
    assert table.splitlines() == [*first, second, "| | `x`, `y` | | | as for `a` |", other_default]


def test_a_stale_table_is_found() -> None:
    stale = "<!-- begin table -->\n\n| `round` |\n\n<!-- end table -->"
    assert with_table(stale, "| `rounds` |\n") == stale.replace("round", "rounds")


if __name__ == "__main__":
    for document, table in TABLES.items():
        document.write_text(with_table(document.read_text(), table()))
    for path, text in stored().items():
        path.write_text(text, "utf-8")
    if read_parts() != json.loads((ROOT / "fedgen/settings/parts.json").read_text("utf-8")):
        subprocess.run([sys.executable, __file__], check=True)  # the tables were built from the earlier list
