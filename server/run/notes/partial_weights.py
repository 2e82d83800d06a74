"""Refuses `model.weights` that hold only the trained part of a model whose other layers came from further weights."""

from fedgen.basics.new_data import reads_stored_data
from fedgen.data.archive import ADAPTER_WEIGHTS, weights_file
from fedgen.errors import SettingError
from fedgen.files.keys import get
from fedgen.files.tensor_reading import read_tensor_file
from fedgen.server.run.notes.earlier_run import EarlierRun
from fedgen.server.store.file_names import RESOLVED
from fedgen.server.store.own_sources import WEIGHTS


def check_weights_are_whole(weights: str | None) -> None:
    """Raise SettingError if their run has loaded tensors that its file lacks. A stored study keeps its weights."""
    if weights is None or reads_stored_data() or not weights_file(weights).with_name(RESOLVED).is_file():
        return
    earlier = EarlierRun.of(WEIGHTS, weights)
    assert earlier is not None
    is_partial = get(earlier.tables, "model.save_trained_only") and get(earlier.tables, "model.trained.name") != "all"
    source = dict(earlier.sources()).get(WEIGHTS)
    if not is_partial or source is None:
        return
    try:
        files = [weights_file(name) for name in (source, weights)]
    except SettingError:  # the source has gone, so nothing is known of its tensors
        return
    loaded, saved = (read_tensor_file(file, lambda opened: set(opened.keys())) for file in files)
    if files[0].name != ADAPTER_WEIGHTS and loaded - saved:  # peft gives its tensors other names
        raise SettingError(
            f"model.weights = {weights!r} has only the trained tensors, and lacks those that its run took from "
            f"{source!r}; run `fedgen export {earlier.folder}`, and name that export"
        )
