"""An observer that writes event files for TensorBoard."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, ClassVar

from pydantic import Field

from fedgen.registry import register
from fedgen.tracking.observer import Plan
from fedgen.tracking.result import Result
from fedgen.tracking.tracker import Tracker, TrackerLog, outcome, settings

if TYPE_CHECKING:
    from tensorboard.compat.proto.summary_pb2 import Summary
    from torch.utils.tensorboard import SummaryWriter


@register("observer", "tensorboard")
@dataclass(frozen=True, kw_only=True)
class TensorBoard(Tracker):
    """Writes event files for TensorBoard; `tensorboard --logdir runs` shows all runs in that folder."""

    package: ClassVar[str] = "tensorboard"
    folder: Annotated[str | None, Field(description="folder of the event files; none: the run folder")] = None

    def log_of(self, plan: Plan) -> TrackerLog:
        from torch.utils.tensorboard import SummaryWriter
        from torch.utils.tensorboard.summary import hparams

        first = plan.earlier[0].round if plan.earlier else plan.first_round
        # TensorBoard forgets the rounds from `first` on, which an earlier process may have written in part.
        writer = SummaryWriter(self.folder or str(plan.folder), purge_step=first)
        log = EventFiles(writer)
        for summary in hparams(settings(plan.experiment), {})[:2]:  # without its end
            log.summarise(summary, 0)
        return log


@dataclass(frozen=True)
class EventFiles(TrackerLog):
    writer: SummaryWriter

    def summarise(self, summary: Summary, round: int) -> None:
        self.writer._get_file_writer().add_summary(summary, round)

    def add(self, round: int, numbers: Mapping[str, float]) -> None:
        for name, value in numbers.items():
            self.writer.add_scalar(name, value, round)

    def close(self, result: Result) -> None:
        from tensorboard.compat.proto.summary_pb2 import Summary

        for name, png in result.pictures().items():
            width, height = (int.from_bytes(png[at : at + 4], "big") for at in (16, 20))  # of the header
            image = Summary.Image(width=width, height=height, colorspace=4, encoded_image_string=png)
            value = Summary.Value(tag=f"report/{name}", image=image)
            self.summarise(Summary(value=[value]), result.rounds)
        for name, words in outcome(result).items():
            self.writer.add_text(name, words, result.rounds)
        self.writer.close()
