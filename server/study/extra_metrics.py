"""Metrics that no run records by itself, and that a study measures afterwards if `sweep.metrics` names them."""

from collections.abc import Callable, Iterable, Mapping, Sequence

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.files.atomic import write_json
from fedgen.server.compare.runs import Run
from fedgen.server.store.file_names import MEASUREMENTS
from fedgen.server.store.stored_run import StoredRun


def _upload_mb(run: Run) -> float:
    """Return the total upload of all clients, in MB."""
    totals = run.costs.totals["upload"]  # cumulative, by round
    return float(totals[-1]) if len(totals) else 0.0


def _memory_mb(run: Run) -> float:
    """Return the memory of the weights and one training step, by the plan that `fedgen run --check` prints."""
    from fedgen.data.hub_models import without_loading_large_models  # reading a study needs no torch
    from fedgen.federation import Federation
    from fedgen.federation.notes.step_memory import memory_plan
    from fedgen.machine.process import restoring_torch_settings
    from fedgen.server.run.resuming.run_record import Recorded

    with restoring_torch_settings(), without_loading_large_models():
        experiment = Recorded.read(run.folder).experiment({})  # as it is stored, without overrides
        plan = memory_plan(Federation(experiment, on_host=True))
    if plan is None or plan.step_bytes is None:
        raise SettingError("only a pretrained model that runs on the meta device has a memory plan")
    return (plan.frozen_bytes + plan.trained_bytes + plan.step_bytes) / 1e6


def _membership_auc(run: Run) -> float:
    """Return the AUC of the best membership attack of `fedgen audit` on what the run publishes."""
    findings = registry.plugin("audit")(run.folder).findings
    attacks = [finding for finding in findings if finding.attack == "membership" and finding.published]
    return float(max(attack.members for attack in attacks))  # for this attack, the field `members` is the AUC


MEASURED_AFTER_RUNS: Mapping[str, Callable[[Run], float]] = {
    "upload_MB": _upload_mb,
    "memory_MB": _memory_mb,
    "membership_auc": _membership_auc,
}


def measure_runs(runs: Iterable[Run], metrics: Sequence[str]) -> list[str]:
    """Store the missing measurements in the folders of completed runs. Return why any could not be made."""
    failures = []
    for run in runs:
        if not run.is_usable:
            continue
        stored = StoredRun(run.folder)
        values = dict(stored.measurements)
        for name in metrics:
            if name not in MEASURED_AFTER_RUNS or name in values:
                continue
            try:
                values[name] = MEASURED_AFTER_RUNS[name](run)
            except SettingError as error:
                failures.append(f"sweep.metrics: {name} was not measured: {error}")
            else:
                # The number of round records shows later whether the run has continued since.
                write_json(run.folder / MEASUREMENTS, {"records": len(stored.records), "values": values})
    return list(dict.fromkeys(failures))
