"""Lists the corrected faults that concern a stored run."""

from pathlib import Path

from fedgen.server.migrations.corrections import missing_corrections


def faults_of(folder: Path) -> list[str]:
    """Describe the faults with which the run in a folder began."""
    return [correction.fault for correction in missing_corrections(folder)]
