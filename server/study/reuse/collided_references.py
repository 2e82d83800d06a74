"""Keeps the references of a study's data sets when these begin or cease to collide in a later command.

An object has its *short* reference if it is alone, and a *long* one beside others with the same short reference
(`planning/colliding_objects.py`). So a stored run may name it in either way.
"""

from fedgen.custom import objects
from fedgen.files.keys import get
from fedgen.server.store.stored_run import Index, StoredRun
from fedgen.server.study.planning.all_samples import AllSamplesHasher
from fedgen.server.study.planning.colliding_objects import long_reference, short_reference
from fedgen.server.study.reuse.changed_data import has_same_samples
from fedgen.server.study.reuse.earlier_runs import begun_folders
from fedgen.settings.experiment import Experiment


def collided_references(index: Index, settings: object, planned: Experiment) -> dict[str, str]:
    """Return {reference in some nested settings: its other form}, where the study needs that to find an object's runs.

    `planned` is any experiment of this command.
    """
    current = {reference for _, reference in objects.references_in(settings)}
    stored = {reference for _, reference in objects.references_in([index.base, index.runs, index.unlike])}
    colliding = {short_reference(each) for each in stored | current if short_reference(each) != each}
    pairs: dict[str, str] = {}
    hasher = AllSamplesHasher()
    for reference in sorted(colliding & current):
        if held := objects.lookup(reference):
            longer = long_reference(reference, hasher.hex_digest(held.value))
            if longer in stored or _is_stored_as(reference, held.value, index, planned) is False:
                pairs[reference] = longer
    for reference in sorted(current - stored):
        short = short_reference(reference)
        is_taken = short in {pairs.get(each, each) for each in current}
        if not is_taken and (held := objects.lookup(reference)) and _is_stored_as(short, held.value, index, planned):
            pairs[reference] = short
    # All are looked up first, as one may get the present reference of another.
    for held, other in [(objects.lookup(reference), other) for reference, other in pairs.items()]:
        if held:
            held.add_alias(other)
    return pairs


def _is_stored_as(reference: str, data: object, index: Index, planned: Experiment) -> bool | None:
    """Return whether the stored runs with this reference had these data; None if that is unknown."""
    for run in map(StoredRun, begun_folders(index)):
        if get(run.config, "data.dataset.name") == reference:
            with objects.standing_in(reference, data):
                return has_same_samples(planned, run)
    return None
