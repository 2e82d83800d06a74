"""Keeps the earlier broadcasts on which the clients of an asynchronous server still work.

A *version* is the number of the round that sent a broadcast.
"""

from dataclasses import replace

from fedgen.clients.remote_tensors import fetch_remote
from fedgen.contracts import Broadcast
from fedgen.machine.device import on_host
from fedgen.parameters import Tensors, canonical
from fedgen.server.rounds.session import Session

VERSION_PREFIX = "version."
"""`RunState.schedule` has the tensors of earlier broadcasts as "version.<number>.<name>"."""


START = "#start"
"""The name under which the model of a broadcast is stored."""


def load_version(session: Session, current: Broadcast, version: int) -> Broadcast:
    """Return the broadcast of round `version`, given that of the current round."""
    if version == session.run_state.round:
        return current
    prefix = f"{VERSION_PREFIX}{version}."
    schedule = session.run_state.schedule
    older = {name: canonical(schedule[prefix + name].to(current.start.device)) for name in _changing_tensors(current)}
    return replace(current, start=older.pop(START), tensors=current.tensors | older)


def keep_versions(session: Session, schedule: Tensors, current: Broadcast, versions: set[int]) -> Tensors:
    """Return the schedule with just these versions, which may include the current one."""
    round = session.run_state.round
    kept = {
        name: value
        for name, value in schedule.items()
        if not name.startswith(VERSION_PREFIX) or int(name.split(".")[1]) in versions
    }
    if round in versions:
        for name, value in fetch_remote(_changing_tensors(current)).items():
            # A cluster has received this very tensor, and keeps it for as long as the schedule does.
            kept[f"{VERSION_PREFIX}{round}.{name}"] = on_host(value) if session.pool.remote else on_host(value).clone()
    return kept


def _changing_tensors(broadcast: Broadcast) -> Tensors:
    """Return the tensors of a broadcast that differ between versions."""
    tensors = {name: value for name, value in broadcast.tensors.items() if name not in broadcast.static_tensors}
    return {START: broadcast.start, **tensors}
