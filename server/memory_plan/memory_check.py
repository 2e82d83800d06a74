"""Refuses a run on one machine whose models cannot fit into its memory."""

from dataclasses import dataclass

from fedgen.basics.amounts import human_bytes
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.server.memory_plan.round_memory import assumed_broadcast
from fedgen.server.pools.system_limits import free_bytes


@dataclass(frozen=True)
class ModelMemory:
    """The rows per participant in a round: at least `copies`, at the peak `usual`. `setting` is the key to blame."""

    setting: str
    participants: int
    row_bytes: int
    copies: int
    usual: int


def check_room(federation: Federation) -> None:
    """Raise SettingError, with the largest size that fits, if a round surely needs more memory than is free."""
    memory = _model_memory(federation)
    if memory is None:
        return
    needed = memory.copies * memory.participants * memory.row_bytes
    free = free_bytes()
    if free is None or needed <= free:
        return
    fits = free // (memory.usual * memory.row_bytes)
    raise SettingError(
        f"{memory.setting} asks for {memory.participants} models of {human_bytes(memory.row_bytes)} in memory, "
        f"{memory.copies} times in a round: {human_bytes(needed)}, and {human_bytes(free)} are free; "
        + (f"at most {fits} fit" if fits else "choose a smaller model")
    )


def _model_memory(federation: Federation) -> ModelMemory | None:
    """Estimate the memory of a round; None if blocks of clients are summed as they arrive."""
    experiment, method = federation.experiment, federation.method
    if experiment.federation.mode == "gossip":
        model_bytes = method.layout.size * method.layout.dtype.itemsize
        if "model" in federation.common_state:
            return None
        return ModelMemory("data.clients", experiment.data.clients, model_bytes, copies=2, usual=7)
    if federation.sums_rows(assumed_broadcast(federation)):
        return None
    broadcast = method.broadcast(method.initial_state(0), 0)
    row_bytes = broadcast.reply_layout.size * broadcast.reply_layout.dtype.itemsize
    if broadcast.reduce != "aggregate" or federation.sums_rows(broadcast) or experiment.federation.rounds == 0:
        return None
    return ModelMemory("federation.cohort", experiment.cohort_size, row_bytes, copies=1, usual=3)
