"""Checks that the schedule of an attack is possible."""

from collections.abc import Iterator

from fedgen.settings.sections import ByzantineSection


def schedule_conflicts(section: ByzantineSection, clients: int, cohort: int) -> Iterator[str]:
    """Yield one message for each conflict of `byzantine.stop` and `byzantine.per_cohort` with other settings."""
    if section.stop is not None and section.stop < section.start:
        yield (
            f"byzantine.stop = {section.stop} is before byzantine.start = {section.start}, so no round is attacked; "
            f"give at least {section.start}"
        )
    byzantine = len(set(section.clients)) if isinstance(section.clients, list) else section.clients
    if section.per_cohort is None or not byzantine:
        return
    fewest, most = max(1, cohort - (clients - byzantine)), min(byzantine, cohort)
    if not fewest <= section.per_cohort <= most:
        yield (
            f"byzantine.per_cohort = {section.per_cohort} is impossible in a cohort of {cohort} from {clients} clients "
            f"of which {byzantine} are Byzantine; give {most if fewest == most else f'{fewest} to {most}'}"
        )
