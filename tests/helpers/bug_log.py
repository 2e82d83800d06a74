"""The file in which all processes of a test log the bugs that a handler would hide; see fedgen/custom/bugs.py."""

from pathlib import Path

ADVICE = (
    "A handler caught a bug in fedgen, which a run would turn into a note or a fallback. If the test's own wrong code "
    'causes the error on purpose, mark it with pytest.mark.usefixtures("tolerating_bugs").'
)


class BugLog:
    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch()

    def take(self) -> str:
        """Return the tracebacks that were logged, and empty the file."""
        tracebacks = self.path.read_text()
        if tracebacks:
            self.path.write_text("")
        return tracebacks
