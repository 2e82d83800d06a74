"""An observer that logs to Weights & Biases."""

import os
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from io import BytesIO
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from pydantic import Field

from fedgen.basics.sharing.masking import mask_command_line
from fedgen.registry import register
from fedgen.tracking.observer import Plan
from fedgen.tracking.result import Result
from fedgen.tracking.tracker import Tracker, TrackerLog, outcome, settings

if TYPE_CHECKING:
    from wandb import Run

_OPEN: dict[str, Run] = {}
"""The runs, by identifier, that a second Ctrl-C has left open, so that this process can resume them."""


@register("observer", "wandb")
@dataclass(frozen=True, kw_only=True)
class Wandb(Tracker):
    """Logs to Weights & Biases; offline into the run folder, from where `wandb sync` uploads."""

    package: ClassVar[str] = "wandb"
    project: Annotated[str | None, Field(description="project; none: the name of the experiment")] = None
    mode: Annotated[Literal["offline", "online"], Field(description="online needs `wandb login`")] = "offline"

    def log_of(self, plan: Plan) -> TrackerLog:
        if self.mode == "offline":  # the mode of a run does not stop the telemetry of its process
            os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
        import wandb

        trial = wandb.run
        if trial is not None and trial.sweep_id:  # it is the user's, and stays open
            trial.config.setdefaults(settings(plan.experiment))
            marker = plan.folder / "wandb" / f"last-round-{trial.id}.txt"
            marker.parent.mkdir(exist_ok=True)
            return WandbLog(trial, _last_round_in(marker, default=-inf), marker)
        if plan.run_id in _OPEN:
            _OPEN.pop(plan.run_id).finish()
        arguments, sys.argv = sys.argv, mask_command_line(sys.argv)  # which W&B records
        try:
            run = _OPEN[plan.run_id] = wandb.init(
                project=self.project or _convert_to_project(plan.title),
                name=plan.folder.name,
                id=plan.run_id,
                dir=str(plan.folder),
                config=settings(plan.experiment),
                mode=self.mode,
                resume="allow" if self.mode == "online" else None,
                reinit="create_new",  # leaves other runs of this process alone
                settings=wandb.Settings(silent=True, console="off"),
            )
        finally:
            sys.argv = arguments
        run.define_metric("*", step_metric="round")
        # An offline run has no summary to resume from, and a kill may fall between a checkpoint and its log entry.
        marker = plan.folder / "wandb" / "last-round.txt"
        return WandbLog(run, run.summary.get("round", _last_round_in(marker, default=plan.first_round - 1)), marker)


def _last_round_in(marker: Path, default: float) -> float:
    return int(noted) if marker.exists() and (noted := marker.read_text()) else default


def _convert_to_project(title: str) -> str:
    """Return a name that W&B accepts for a project.

    >>> _convert_to_project("digits: 10/100 clients")
    'digits_ 10_100 clients'
    """
    return re.sub(r"[/\\#?%:,]", "_", title)[:128]


@dataclass(frozen=True)
class WandbLog(TrackerLog):
    """A W&B run, which already has the rounds up to `last`. The file `marker` records the last logged round."""

    run: Run
    last: float
    marker: Path

    def add(self, round: int, numbers: Mapping[str, float]) -> None:
        if round > self.last:
            self.run.log({"round": round, **numbers})
            self.marker.write_text(str(round))

    def close(self, result: Result) -> None:
        import wandb
        from matplotlib.image import imread

        figures = {f"report/{name}": wandb.Image(imread(BytesIO(png))) for name, png in result.pictures().items()}
        self.run.log(figures)
        self.run.summary.update(outcome(result))
        if _OPEN.pop(self.run.id, None):
            self.run.finish(exit_code=result.exit_code)
