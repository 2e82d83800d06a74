"""Notices that the forked process of a study cannot do what the study's own process can."""

from contextlib import suppress
from functools import partial

from fedgen.custom.origin import names_custom_code
from fedgen.federation.samples import load_dataset
from fedgen.machine.broken_forks import BROKEN_FORKS, CAUSE
from fedgen.server.pools.local.fork_watch import fails_only_in_fork
from fedgen.server.pools.pool import Interrupt, StopRequested
from fedgen.server.study.execution.messages import Ended, RunMessage
from fedgen.server.study.execution.pool_process import PoolProcess
from fedgen.settings.experiment import Experiment


class ForkExaminer:
    """Examines the forks of one study. It tries each custom data set in a further fork at most once."""

    def __init__(self) -> None:
        self._tried: set[str] = set()

    def is_stuck(self, process: PoolProcess, experiment: Experiment, interrupt: Interrupt) -> bool:
        """Return whether a silent process is a fork that will never answer."""
        watch = process.hang_watch
        if watch is None:  # it was spawned
            return False
        watch.look()
        if watch.is_deadlocked:
            BROKEN_FORKS.symptom = f"a forked process was deadlocked, probably as {CAUSE}"
            return True
        return not process.has_loaded_data and watch.is_suspect and self._cannot_load(experiment, interrupt)

    def has_failed_because_forked(
        self, process: PoolProcess, message: RunMessage | None, experiment: Experiment, interrupt: Interrupt
    ) -> bool:
        """Return whether a fork's message, or None for its death, shows that forks cannot load the data."""
        if not process.is_fork or process.has_loaded_data:
            return False
        has_died = message is None
        has_data_error = isinstance(message, Ended) and "data.dataset" in message.message
        return (has_died or has_data_error) and self._cannot_load(experiment, interrupt)

    def _cannot_load(self, experiment: Experiment, interrupt: Interrupt) -> bool:
        """Return whether forks are known to be broken, or fail at loading the data, which this process can do."""
        name = experiment.data.dataset.name
        if names_custom_code(name) and name not in self._tried:
            self._tried.add(name)
            with suppress(StopRequested):
                if fails_only_in_fork(partial(load_dataset, experiment), interrupt):
                    BROKEN_FORKS.symptom = f"a forked process could not load the data, probably as {CAUSE}"
        return bool(BROKEN_FORKS.symptom)
