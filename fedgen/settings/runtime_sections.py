"""The sections that change no result: where a run computes, and what is written about it."""

from typing import Annotated, ClassVar, Literal

from pydantic import Field

from fedgen.basics.idle import NoEffect
from fedgen.files.iterables import STREAM_LIMIT_MB
from fedgen.settings.choice import Choice, Count, PartKind, Section
from fedgen.settings.idle import SettingValues, without


def _has_sites(values: SettingValues) -> bool:
    return values["sites"] is not None


class RuntimeSection(Section):
    """The backend and its resources; nothing here changes the result."""

    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (
        NoEffect(
            ("workers", "workers_per_gpu", "address", "data", "transport"),
            ", as {backend}: no worker is used",
            "leave runtime.backend out",
            lambda values: values["backend"] == "serial" and not _has_sites(values),
        ),
        NoEffect(
            ("workers_per_gpu", "address", "data", "transport"),
            ", as {backend}: workers are processes of this machine",
            "leave runtime.backend out",
            lambda values: values["backend"] == "processes" and not _has_sites(values),
        ),
        NoEffect(
            ("workers", "workers_per_gpu", "loader_workers", "address", "data", "send", "transport"),
            " with --sites: participants train on their own machines",
            when=_has_sites,
        ),
        NoEffect(
            ("backend",),
            " with --sites: participants train on their own machines",
            when=lambda values: values["backend"] == "ray" and _has_sites(values),
        ),
        NoEffect(
            ("allow_unencrypted", "collective_backend"),
            ", as {transport}: all traffic passes through Ray",
            when=lambda values: values["transport"] != "collective",
        ),
        NoEffect(
            ("block_timeout_s", "worker_timeout_s"),
            " with --sites",
            "set answer_timeout_s in the file of the participants",
            _has_sites,
        ),
    )
    backend: Literal["auto", "processes", "ray", "serial"] = Field(
        "auto",
        description="where clients are computed: local processes, Ray workers, or this process; auto: the fastest",
    )
    workers: Literal["auto"] | Count = Field(
        "auto", description="number of worker processes; auto: one per CPU core or GPU, of the cluster if one is used"
    )
    workers_per_gpu: Literal["auto"] | Count = Field(
        1, description="Ray workers that share a GPU; auto: as many as fit into its memory, measured in a trial"
    )
    loader_workers: Literal["auto"] | Annotated[int, Field(ge=0)] = Field(
        "auto",
        description="processes that read samples for each worker, like num_workers; auto: spare cores, if reading is "
        "slow",
    )
    stream_limit_mb: Count = Field(
        STREAM_LIMIT_MB,
        description="MiB of memory for the samples of data sets that can only be iterated, such as streams",
    )
    sites: str | None = Field(
        None,
        description="sites file of a cross-silo deployment, where sites train on their own data; none: simulate the "
        "clients",
    )
    address: str | None = Field(
        None, description="address of a running Ray cluster, or local; default: RAY_ADDRESS, else local"
    )
    transport: Literal["object_store", "collective"] = Field(
        "object_store",
        description="how workers exchange tensors: by Ray's object store, or by torch.distributed, with "
        "every worker running the rounds",
    )
    collective_backend: Literal["nccl", "gloo"] = Field(
        "nccl",
        description="how the collective transport sends GPU tensors: directly by NCCL (experimental), or by gloo "
        "through host memory",
    )
    allow_unencrypted: bool = Field(
        False, description="use the collective transport, which is not encrypted, although the cluster uses TLS"
    )
    data_dir: str | None = Field(
        None, description="folder of the data sets; default: environment variable FEDGEN_DATA_DIR, then ~/.cache/fedgen"
    )
    data: Literal["path", "ship"] = Field(
        "path", description="whether cluster nodes read the data set from data_dir or receive it from this machine"
    )
    send: Annotated[list[str], Field(strict=False)] = Field(
        [],
        description="further files, environment variables, modules and their variables to send to a cluster, such as "
        "credentials",
    )
    verify: bool = Field(
        True, description="compare a few batches of custom code with a worker that is no fork, before training"
    )
    checkpoint_every: Literal["auto"] | Count = Field(
        "auto",
        description="rounds between checkpoints; auto: by time, up to a minute apart unless they are slow; the last "
        "round is always saved",
    )
    keep_checkpoints: int = Field(3, ge=1, description="number of most recent checkpoints to keep")
    block_timeout_s: float = Field(
        600.0, gt=0, description="seconds after which a worker that makes no progress on its block is replaced"
    )
    worker_timeout_s: Literal["auto"] | Annotated[float, Field(gt=0)] = Field(
        "auto",
        description="seconds after which the run fails if no worker responds; auto: 300, unless the cluster is busy",
    )

    @property
    def is_collective(self) -> bool:
        """Whether the rounds run on a group of Ray workers."""
        return self.transport == "collective" and self.backend in ("auto", "ray") and self.sites is None


class PrometheusSection(Section):
    """Metrics of a run for Prometheus: a page that it scrapes, or a gateway that gets them."""

    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (without("gateway", "every_s"),)
    port: int = Field(
        9400, ge=0, le=65535, description="port of the metrics endpoint; 0: a free port, which is printed"
    )
    address: str = Field("127.0.0.1", description="address to listen on; 0.0.0.0: all interfaces")
    gateway: str | None = Field(None, description="URL of a Pushgateway, instead of the endpoint")
    every_s: float = Field(15.0, gt=0, description="seconds between pushes to the gateway")


class TrackingSection(Section):
    """The report and the observers of a run; nothing here changes its result."""

    report: bool = Field(True, description="write report.html and its figures when the run ends")
    show_real_data: bool = Field(False, description="show real samples and cells of your data in reports and trackers")
    observers: Annotated[tuple[Annotated[Choice, PartKind("observer")], ...], Field(strict=False)] = Field(
        (), description="callbacks that observe every round: experiment trackers, or custom classes as 'module:Class'"
    )
    prometheus: PrometheusSection | None = Field(
        None, description="metrics for Prometheus: a table with port, address, gateway, every_s"
    )
