"""Chooses the view of a run that a script or a notebook has started."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from fedgen.custom.origin import notebook
from fedgen.server.run.notebook import NotebookView
from fedgen.server.screen.script_views import script_view
from fedgen.server.screen.view_base import ProgressView
from fedgen.tracking.observer import Observer


@contextmanager
def with_view(observers: Sequence[Observer], progress: bool, plain: bool = False) -> Iterator[Sequence[Observer]]:
    """Yield the observers after a view, unless they have one or no `progress` is wanted."""
    if not progress or isinstance(observers, Observer):  # `build_observers` refuses the latter
        yield observers
        return
    given = list(observers)
    if any(isinstance(observer, ProgressView) for observer in given):
        yield given
    elif notebook() is not None:
        yield [NotebookView(), *given]
    else:
        with script_view(plain) as view:
            yield [view, *given]
