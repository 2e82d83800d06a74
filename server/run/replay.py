"""Rebuilds the model of a run, after any of its rounds, from the log of what its clients sent."""

from dataclasses import dataclass
from os import PathLike
from pathlib import Path

from fedgen import registry
from fedgen.errors import FedgenError, SettingError
from fedgen.federation import Federation
from fedgen.files.atomic import check_new
from fedgen.files.local_path import local_path
from fedgen.files.shared.outages import unavailable_as_setting_error
from fedgen.machine.process import restoring_torch_settings
from fedgen.parameters import Tensors
from fedgen.server.rounds.honest_clients import honest_participants
from fedgen.server.run.resuming.initial_weights import OTHER_WEIGHTS
from fedgen.server.run.resuming.run_record import Recorded
from fedgen.server.run.trained.without_gpu import also_without_gpu
from fedgen.server.store import checkpoint, file_names
from fedgen.server.store.logs import read_rounds
from fedgen.server.store.model_file import write_model
from fedgen.server.store.run_folder import read_object


@dataclass(frozen=True)
class Replayed:
    """The model after a round, as a state dict with the state's SHA-256; `confirmed` if the run ended in this state."""

    tensors: Tensors
    round: int
    rounds: int
    sha256: str
    confirmed: bool


@unavailable_as_setting_error()
@restoring_torch_settings()
@also_without_gpu
def replay(
    folder: str | PathLike[str],
    *,
    step: int | None = None,
    out: str | Path | None = None,
    from_checkpoint: bool = False,
) -> Replayed:
    """Rebuild the model of an SPSA run from its update log, verifying the logged hashes on the way.

    Args:
        folder: The run folder.
        step: The round whose model is wanted. Default: the last one.
        out: A .safetensors file to which the model is written.
        from_checkpoint: Start from the newest checkpoint at or before `step` instead of the initial model.

    Returns:
        The tensors of the model, the round that was reached and the hash of its state.

    Raises:
        SettingError: The run has no such log or step.
        FedgenError: The log is damaged or leads to other weights.
    """
    folder = Path(folder)
    recorded = Recorded.read(folder)
    registry.search_in(recorded.search_path)
    path = folder / file_names.UPDATES
    if not path.exists():
        raise SettingError(
            f"{folder} has no {file_names.UPDATES}: it has no round in which clients stepped the model themselves, as "
            'with training.method = "spsa"'
        )
    if step is not None and step < 0:
        raise SettingError(f"--step {step}: the first round is 0")
    if out is not None:
        check_new(local_path(out), (".safetensors",), "a model is written to .safetensors")
    if OTHER_WEIGHTS in recorded.environment and not from_checkpoint:
        raise SettingError(
            f"{folder} was resumed with other initial weights, so its start model is unknown; begin at a checkpoint: "
            "--from-checkpoint (from_checkpoint=True)"
        )

    experiment = recorded.experiment({})
    federation = recorded.federation(experiment)
    recorded.check(federation)
    _check_start_is_known(federation, folder, from_checkpoint)

    # Apply the log to the start model. `last` is the round after which the state stands, and -1 before round 0.
    last, start = _begin(federation, recorded, step) if from_checkpoint else (-1, federation.method.initial_state(0))
    state = start
    rounds = 0
    log = federation.method.log()
    for round, after in log.replayed(start, path.read_bytes(), step) if log else ():
        if round > last:  # an entry of the log may change the state between two rounds
            rounds += 1
        last = round
        state = after

    # The log may end before `step` only if the remaining rounds were skipped, and so changed nothing.
    unlogged = set(range(last + 1, step + 1)) if step is not None else set()
    if unlogged and not unlogged <= {record.round for record in read_rounds(folder) if record.skipped}:
        ends = f"with round {last}" if last >= 0 else "before round 0"
        raise SettingError(f"--step {step}: the log ends {ends}")

    # After the run's last round, the hash must be the one that the run has recorded.
    sha256 = _digest(federation, folder, state)
    rounds_run, final_sha256 = _end(folder)
    # Gossip peers agree only after the drain of a run that has ended.
    if last == rounds_run - 1 and sha256 != final_sha256 and (not federation.run_info.gossip or _has_ended(folder)):
        raise FedgenError(
            f"the log leads to another model than the run had after round {last}: {file_names.UPDATES} is not of this "
            "run, or was made by another version of fedgen"
        )

    if out is not None:
        write_model(Path(out), federation, state["model"], {"sha256": sha256})
    return Replayed(federation.to_state_dict(state["model"]), last, rounds, sha256, final_sha256 == sha256)


def _check_start_is_known(federation: Federation, folder: Path, from_checkpoint: bool) -> None:
    """Raise SettingError unless the initial model, or else a checkpoint, is a state from which the log continues."""
    if federation.method.setup_rounds and federation.run_info.gossip:
        raise SettingError(f"{folder} cannot be replayed: its peers start from an exchange that the log does not hold")
    if federation.method.setup_rounds and not from_checkpoint:
        raise SettingError(
            f"the start model of {folder} comes from exchanges before the first round, which {file_names.UPDATES} does "
            "not hold; begin at a checkpoint: --from-checkpoint"
        )
    if from_checkpoint and federation.run_info.gossip:
        raise SettingError(
            "--from-checkpoint: the peers of a checkpoint differ by the messages in flight; leave it out"
        )


def _digest(federation: Federation, folder: Path, state: Tensors) -> str:
    """Return the hash that the run has if it ends with this state's model; in gossip, at every honest peer."""
    last = checkpoint.load_last(folder) if federation.run_info.gossip else None
    if last is None:
        return checkpoint.digest(state)
    stored = last.state
    honest = honest_participants(federation, last.round - 1)
    models = stored["model"].index_copy(0, honest, state["model"].cpu().expand(len(honest), -1))
    return checkpoint.digest({**stored, "model": models})


def _begin(federation: Federation, recorded: Recorded, step: int | None) -> tuple[int, Tensors]:
    """(round, the state after it) of the newest checkpoint up to a step; -1 and the start model without one."""
    loaded = checkpoint.load_newest(recorded.folder, None if step is None else step + 1)
    needs_checkpoint = federation.method.setup_rounds or OTHER_WEIGHTS in recorded.environment
    if needs_checkpoint and (loaded is None or loaded[0].round < 0):
        raise SettingError(
            f"{recorded.folder} has no checkpoint{'' if step is None else f' at or before --step {step}'}, and "
            f"{file_names.UPDATES} does not hold its start model; runtime.keep_checkpoints sets how many are kept"
        )
    if loaded is None:
        return -1, federation.method.initial_state(0)
    run_state = loaded[0].on(federation.learner.device)
    return run_state.round - 1, run_state.state


def _has_ended(folder: Path) -> bool:
    return read_object(folder / file_names.RESULT).get("state") in ("completed", "degraded")


def _end(folder: Path) -> tuple[int, str]:
    """(rounds, the hash of the state after them) of a run that ended or stopped; 0 and nothing while it runs."""
    result = read_object(folder / file_names.RESULT) if (folder / file_names.RESULT).exists() else {}
    return int(str(result.get("rounds", 0))), str(result.get("sha256", ""))
