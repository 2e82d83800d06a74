"""Find the documents, and parse their code blocks and commands."""

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from paths import ROOT

DOCUMENTS = sorted(
    path
    for folder in (".", "docs/**", "benchmarks", "deploy/**", "examples", "tests")
    for path in ROOT.glob(f"{folder}/*.md")
)

FENCED = re.compile(r"^```(.*?)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Fence:
    """One fenced block; line: number of its opening fence."""

    language: str
    line: int
    text: str


def fences(text: str, *languages: str) -> list[Fence]:
    """The fenced blocks in these languages, all of them where none is named."""
    found = [Fence(match[1], text.count("\n", 0, match.start()) + 1, match[2]) for match in FENCED.finditer(text)]
    return [fence for fence in found if not languages or fence.language in languages]


def commands(text: str) -> Iterator[tuple[int, list[str]]]:
    """(line of the block, words) of every simple command in the shell blocks and in sentences.

    A sentence may name a command without what it needs: then only its name is looked at.
    """
    for fence in fences(text, "console", "sh"):
        lines = fence.text.replace("\\\n", " ").splitlines()
        if fence.language == "console":
            lines = [line.removeprefix("$ ") for line in lines if line.startswith("$ ")]
        yield from ((fence.line, words) for line in lines for words in simple_commands(line))
    for span in spans(text):
        if span.startswith(("fedgen ", "make ")):
            ((program, *arguments),) = simple_commands(span)
            bare = program == "fedgen" and len(arguments) == 1
            yield 0, [program, *arguments, *(["--help"] if bare else [])]


def simple_commands(line: str) -> list[list[str]]:
    """`A=1 fedgen run x | cat` -> [[fedgen, run, x], [cat]]."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    found: list[list[str]] = [[]]
    for word in lexer:
        if set(word) <= set("();<>|&"):
            found.append([])
        elif found[-1] or not re.match(r"[A-Z_]+=", word):
            found[-1].append(word)
    return [words for words in found if words]


def spans(text: str) -> list[str]:
    """`code` in sentences."""
    return re.findall(r"`([^`\n]+)`", FENCED.sub("", text))


FORMS = {
    r"\.\.\.": r".*",
    r"\d{8}-\d{6}": r"\d{8}-\d{6}",
    r"\d[\d.,]* (?:ms|s|B|kB|MB)\b": r"\d[\d.,]* (?:ms|s|min \d+ s|B|kB|MB)",
    r"\d+(?:[.,]\d+)*": r"\d+(?:[.,]\d+)*",
}
"""What differs from run to run, as a sample has it and as it may be: omissions, times of day, amounts, numbers."""


def shape_of(line: str) -> str:
    """A pattern of what a command prints, whatever its numbers."""
    shape, at = "", 0
    for found in re.finditer("|".join(f"({form})" for form in FORMS), line):
        assert found.lastindex is not None
        shape += re.escape(line[at : found.start()]) + list(FORMS.values())[found.lastindex - 1]
        at = found.end()
    return shape + re.escape(line[at:])


def names(paths: list[Path]) -> list[str]:
    return [path.relative_to(ROOT).as_posix() for path in paths]
