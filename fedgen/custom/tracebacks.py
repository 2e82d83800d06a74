"""Describes the errors of custom code by the user's own lines, also after they have left their process.

Python's tracebacks cannot be pickled, so a `Trace` keeps one as text. Suppose that a user's rule raises a KeyError in
a worker. Its trace reaches the coordinator in one of two ways:

- The worker sends the exception. `keep_trace` has then attached the trace to it as an attribute.
- The worker sends the description "mine.py:3: KeyError: 'a'", which is an `ExceptionText`, a string with a trace. A
  longer message, such as "the rule failed (mine.py:3: KeyError: 'a')", is a plain string again. Each process therefore
  remembers its recent descriptions, and `trace_in` finds the one that a message quotes.

`trace_of(error)` tries both ways to find the KeyError behind an error. `Trace.of(error)` describes only that error.
"""

import pickle
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from traceback import TracebackException, walk_tb

from fedgen.basics.debugging import raise_if_debugging
from fedgen.basics.sharing.masking import mask_text
from fedgen.custom.bugs import IS_BUG, is_bug
from fedgen.custom.origin import cell_of, is_user_code
from fedgen.errors import GPU_ASSERTION, GPU_ASSERTION_ADVICE, FedgenError

TRACE_ATTRIBUTE = "fedgen_trace"
"""Attribute that carries the `Trace` of an exception across processes, where tracebacks are lost."""

HINT_ATTRIBUTE = "fedgen_hint"
"""Attribute with a possible cause of an exception, which its description names."""


@dataclass(frozen=True)
class Trace:
    """The traceback of an exception as text, which can pass between processes.

    Attributes:
        places: The file and line of each frame in user code, the outermost first.
        origin: A key for grouping exceptions, made of the type and the lines that raised it.
        user: The traceback with only the frames in user code; "" if there are none.
        full: The traceback with all frames.
    """

    places: tuple[tuple[str, int], ...]
    origin: str
    user: str
    full: str

    @classmethod
    def of(cls, error: BaseException) -> Trace:
        stored = _stored_trace(error)
        if stored is not None:
            return stored
        places = _user_places(error)
        summary = TracebackException.from_exception(error)
        raising_lines = places or summary.stack[-1:]  # without user code, the innermost frame
        origin = f"{type(error).__name__} {raising_lines}"
        full = "".join(summary.format())
        _remove_library_frames(summary)
        user = "".join(summary.format()) if places else ""
        return cls(places, origin, user, full)


def _stored_trace(error: BaseException) -> Trace | None:
    """Return the trace that `keep_trace` has attached to an exception, if any."""
    stored = getattr(error, TRACE_ATTRIBUTE, None)
    return stored if isinstance(stored, Trace) else None


def _user_places(error: BaseException) -> tuple[tuple[str, int], ...]:
    """Return the file and line of each of an exception's frames in user code, the outermost first."""
    stored = _stored_trace(error)
    if stored is not None:
        return stored.places
    places = [(frame.f_code.co_filename, line) for frame, line in walk_tb(error.__traceback__)]
    if isinstance(error, SyntaxError) and error.filename:
        places.append((error.filename, error.lineno or 0))
    return tuple((file, line) for file, line in places if is_user_code(file))


def _remove_library_frames(summary: TracebackException | None) -> None:
    """Keep only the user's frames, in an exception's summary and in those of its causes."""
    while summary is not None:
        summary.stack[:] = [frame for frame in summary.stack if is_user_code(frame.filename)]
        summary = summary.__cause__ or summary.__context__


# Describing an exception in a message.

_RECENT_DESCRIPTIONS: deque[ExceptionText] = deque(maxlen=64)
"""The newest descriptions that this process has made or received."""


class ExceptionText(str):
    """The text of an exception with its traceback, which `trace_in` finds again in any message that quotes the text.

    Only pickle keeps the traceback. Logs, reports and the messages of sites get the plain text.
    """

    trace: Trace

    def __new__(cls, text: str, trace: Trace) -> ExceptionText:
        description = super().__new__(cls, text)
        description.trace = trace
        _RECENT_DESCRIPTIONS.appendleft(description)
        return description

    def __reduce__(self) -> tuple[type[ExceptionText], tuple[str, Trace]]:
        return ExceptionText, (str(self), self.trace)


WRONG_DEVICE = (
    "on the same device",
    "(torch.cuda.",  # a convolution names the types of its input and its weight
    "is on cpu",
    "are not at the same device",
    "No CUDA GPUs are available",
    "Found no NVIDIA driver",
    "Torch not compiled with CUDA",
)
"""Parts of torch's errors about tensors on two devices, or on a GPU that this process lacks."""

DEVICE_ADVICE = (
    'fedgen puts the model and the batches on training.device, which is the CPU unless you set it to "cuda": put other '
    "tensors on context.device, or on x.device of an input, as a variable of your script may name another device where "
    "the code runs"
)


def describe_exception(error: BaseException) -> ExceptionText:
    """Describe an error with its location in user code: ``my_model.py:12: ValueError: no weights``."""
    text = f"{type(error).__name__}: {mask_text(str(error))}"
    place = place_of(error)
    if place:
        text = f"{place}: {text}"
    if any(words in text for words in WRONG_DEVICE) and DEVICE_ADVICE not in text:
        text = f"{text.rstrip('.')}; {DEVICE_ADVICE}"
    if GPU_ASSERTION in text and GPU_ASSERTION_ADVICE not in text:
        text = f"{text.splitlines()[0]}; {GPU_ASSERTION_ADVICE}"
    if hint := getattr(error, HINT_ATTRIBUTE, ""):
        text = f"{text.rstrip('.')}; {hint}"
    return ExceptionText(text, Trace.of(error))


@contextmanager
def hinting_at(cause: str) -> Iterator[None]:
    """Let the description of an exception in this block name a possible cause, if one is given."""
    try:
        yield
    except Exception as error:
        if cause:
            vars(error)[HINT_ATTRIBUTE] = cause
        raise


def format_exception(error: BaseException) -> str:
    """Return `describe_exception` for an error that the caller handles. Debug mode raises the error instead."""
    is_self_explanatory = isinstance(error, FedgenError | ImportError) and not place_of(error)
    if not is_self_explanatory:
        raise_if_debugging(error)
    return describe_exception(error)


def place_of(error: BaseException) -> str:
    """Return the outermost and the innermost line in user code, as either may be wrong: ``fit.py:8 -> net.py:3``."""
    places = _user_places(error)
    if not places:
        return ""
    shown = [places[0]]
    if places[-1] != places[0]:
        shown.append(places[-1])
    return " -> ".join(f"{cell_of(file) or Path(file).name}:{line}" for file, line in shown)


# Finding the trace behind a message or an error.


def trace_in(message: str) -> Trace | None:
    """Return the traceback of the exception whose description a message quotes, if any."""
    if isinstance(message, ExceptionText):
        return message.trace
    for description in tuple(_RECENT_DESCRIPTIONS):
        first_line = description.partition("\n")[0]
        if first_line in message:
            return description.trace
    return None


def trace_of(error: BaseException) -> Trace | None:
    """Return the traceback of the exception in user code that led to an error, or else of one that it quotes."""
    source = _find_user_error(error)
    return trace_in(str(error)) if source is None else Trace.of(source)


def _find_user_error(error: BaseException | None) -> BaseException | None:
    """Return the first exception with frames in user code, among an error and its causes."""
    while error is not None and not _user_places(error):
        error = error.__cause__
    return error


def print_user_frames(error: BaseException) -> None:
    trace = trace_of(error)
    if trace:
        print(trace.user, end="", file=sys.stderr)


# Attaching the trace to an exception.


def keep_trace(error: BaseException) -> None:
    """Store the traceback on an exception that leaves its process, and as a note that Python prints."""
    if hasattr(error, TRACE_ATTRIBUTE):
        return
    trace = trace_of(error) or Trace.of(error)
    vars(error)[TRACE_ATTRIBUTE] = trace
    vars(error)[IS_BUG] = is_bug(error)
    if trace.user:
        error.add_note(trace.user)
    elif not isinstance(error, FedgenError):  # the message of a FedgenError is enough
        error.add_note(trace.full)


def sendable(error: Exception) -> Exception:
    """Return the error with its traceback, or a description if it does not survive pickling."""
    keep_trace(error)
    try:
        pickle.loads(pickle.dumps(error))
    except Exception:
        substitute = FedgenError(format_exception(error))
        keep_trace(substitute)
        return substitute
    return error


@contextmanager
def showing_user_frames() -> Iterator[None]:
    """Make a FedgenError that leaves the block show the user's lines that led to it."""
    try:
        yield
    except FedgenError as error:
        trace = trace_of(error)
        if trace and trace.user:
            error.user_traceback = trace.user  # which notebooks display
            is_printed_as_cause = _find_user_error(error) is not None
            if not is_printed_as_cause:
                keep_trace(error)
        raise
