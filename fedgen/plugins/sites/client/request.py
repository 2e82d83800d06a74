"""The requests of the server and the answers of a site, as bytes that any transport can carry."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from fedgen.basics.json_types import Json
from fedgen.clients.cohort import ExchangeInputs
from fedgen.clients.evaluate import StateToEvaluate
from fedgen.plugins.sites.client.offer import Offer, RunManifest
from fedgen.version import PROTOCOL, __version__
from fedgen.wire import DTYPES, Malformed, bundle, unbundle

ADVERTISE_KEYS, SHARE_KEYS, CONSISTENCY_CHECK, UNMASKING = SUM_STEPS = (
    "sum keys",
    "sum begins",
    "sum list",
    "sum opens",
)
"""Rounds 0, 1, 3 and 4 of secure aggregation. Round 2 is the training or evaluation request itself."""

MANIFEST = "charter"
"""The kind of the request to join a run, and the key of the run manifest or its digest in a request."""

LABEL_COUNTS = "held"
"""The key of a site's number of samples per class, in its answer to an offer."""

RECEIVED_LOG_BYTES = "heard"
"""The key of the length of SPSA's update log that a site has received, in requests and answers."""

KEYS = {Offer: "offer", RunManifest: MANIFEST}
"""The keys under which a request carries an offer and a run manifest."""

TENSORS = "tensors."
"""The prefix of the names of a broadcast's additional tensors."""


@dataclass(frozen=True)
class Request:
    """A request to one site. `common` is the same for all sites and is stored once; `details` are for this one."""

    common: bytes
    details: Mapping[str, Json] = field(default_factory=dict)

    @property
    def details_text(self) -> str:
        return json.dumps(self.details)


@dataclass(frozen=True)
class Answer:
    """A site's answer. `reply` is a JSON object, and `message` a row or a bundle of tensors in the wire format."""

    reply: Mapping[str, Any]
    message: bytes = b""


def training_request(inputs: ExchangeInputs) -> bytes:
    broadcast = inputs.broadcast
    others = {f"{TENSORS}{name}": value for name, value in broadcast.tensors.items()}
    return bundle(heading(inputs), {"start": broadcast.start, **others})


def heading(inputs: ExchangeInputs) -> dict[str, Json]:
    """Return all fields of a training request but its tensors. A site derives the same from the experiment."""
    broadcast = inputs.broadcast
    layout = broadcast.reply_layout
    return {
        "kind": "train",
        "round": inputs.round,
        "phase": broadcast.phase,
        "reduce": broadcast.reduce,
        "everyone": broadcast.everyone,
        "values": broadcast.values,
        "bits": broadcast.bits,
        "expects": {
            "shapes": {name: [*shape] for name, shape in layout.shapes.items()},
            "dtype": DTYPES[layout.dtype],
            "scale_free": sorted(layout.scale_free),
            "running": dict(layout.running),
            "statistics": sorted(layout.statistics),
        },
    }


def evaluation_request(measuring: StateToEvaluate) -> bytes:
    """Encode the request to evaluate a state on the held-out samples."""
    return bundle({"kind": "measure", "round": measuring.round}, measuring.state)


def model_request(round: int, row: Tensor, facts: Mapping[str, Json]) -> bytes:
    """Encode the final model of a run for the sites. `facts` are the entries of its model card."""
    return bundle({"kind": "model", "round": round, "facts": facts}, {"model": row})


def step_request(round: int) -> bytes:
    """Encode a training request for sites that apply updates themselves. Its details carry the log entries."""
    return bundle({"kind": "step", "round": round}, {})


def sum_request(step: str, round: int) -> bytes:
    return bundle({"kind": step, "round": round}, {})


def versions() -> dict[str, Json]:
    """Return the version fields that accompany an offer, a run manifest and the replies to them."""
    return {"format": PROTOCOL, "fedgen": __version__}


def version_mismatch(theirs: Mapping[str, Any], there: str, here: str) -> str:
    """Return a message that names both versions if side `there` is incompatible with side `here`, else ""."""
    if theirs.get("format") == PROTOCOL:
        return ""
    version, protocol = str(theirs.get("fedgen", "0.1.0"))[:20], str(theirs.get("format", "2 or earlier"))[:20]
    return (
        f"{there} has fedgen {version} (protocol {protocol}), and {here} has fedgen {__version__} (protocol "
        f"{PROTOCOL}); install the same version on all sides"
    )


def parse_agreement[Agreed: (Offer, RunManifest)](head: Mapping[str, Any], kind: type[Agreed]) -> Agreed:
    """Parse the offer or the run manifest in a request. Raises Malformed."""
    name = KEYS[kind]
    try:
        return kind.of(head[name])
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise Malformed(f"request has no valid {name} ({type(error).__name__}: {str(error)[:100]})") from error


def parse_request(request: bytes) -> tuple[str, dict[str, Any], dict[str, Any]]:
    """Return the kind, the head and the tensors of a request. Raises Malformed."""
    head, tensors = unbundle(request)
    kind = head.get("kind")
    if kind not in ("offer", MANIFEST, "train", "step", "measure", "model", "peer trains", "peer merges", *SUM_STEPS):
        raise Malformed(f"request is of the kind {str(kind)[:40]!r}, which this version of fedgen does not know")
    return kind, head, tensors
