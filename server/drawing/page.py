"""The frame of every HTML page: one template with its style, and the figures in it."""

import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from importlib.util import cache_from_source
from pathlib import Path

import jinja2
from jinja2.bccache import Bucket, FileSystemBytecodeCache
from markupsafe import Markup

from fedgen.server.drawing.chart import Chart

TEMPLATES = Path(__file__).parent / "templates"


def page(template: str, figures: Iterable[Chart], **values: object) -> str:
    """A self-contained page. The template escapes all texts; only style and figures are inserted unescaped."""
    named = {figure.name: figure for figure in figures}
    style = Markup((TEMPLATES / "page.css").read_text("utf-8"))
    svg = {name: Markup(figure.inline) for name, figure in named.items() if figure.svg}
    return _environment().get_template(template).render(style=style, svg=svg, figures=named, **values)


@cache
def _environment() -> jinja2.Environment:
    """One for all pages, as it keeps the templates that it has read."""
    return jinja2.Environment(
        loader=jinja2.FileSystemLoader(TEMPLATES),
        bytecode_cache=CompiledTemplates(TEMPLATES.parent),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )


class CompiledTemplates(FileSystemBytecodeCache):
    """A cache of compiled templates beside Python's bytecode, which tolerates an unwritable folder."""

    def __init__(self, folder: Path) -> None:
        place = Path(cache_from_source(str(folder / "%s.py")))
        super().__init__(str(place.parent), f"%s.jinja-{jinja2.__version__}.{sys.implementation.cache_tag}")

    def load_bytecode(self, bucket: Bucket) -> None:
        try:
            super().load_bytecode(bucket)
        except Exception:  # a damaged file: whatever pickle says
            bucket.reset()

    def dump_bytecode(self, bucket: Bucket) -> None:
        if not sys.dont_write_bytecode:
            with suppress(OSError):
                Path(self.directory).mkdir(parents=True, exist_ok=True)
                super().dump_bytecode(bucket)
