"""Counts and describes rejected updates.

Those of honest clients point to a fault of the training itself, and those of attackers to a defence besides the rule.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

import torch

from fedgen.basics.json_types import Table
from fedgen.basics.notes import Topic
from fedgen.federation import Federation
from fedgen.server.formatting import clip_text, format_count, members_of, round_name
from fedgen.server.store.logs import each_event
from fedgen.tracking.record import Event, RoundRecord


def with_rejections(federation: Federation, record: RoundRecord, events: Iterable[Event]) -> RoundRecord:
    """Fill in `honest_rejected` and `all_rejected` from the events of the record's round."""
    rejections: list[Table] = [event.to_json() for event in events if event.event == "rejected"]
    honest_clients = {event["client"] for event in rejections if _is_honest(federation, event)}
    if not honest_clients:
        return record
    all_rejected = True if _are_all_rejected(record, rejections) else None  # the field is never False
    return replace(record, honest_rejected=len(honest_clients), all_rejected=all_rejected)


def _are_all_rejected(record: RoundRecord, rejections: list[Table]) -> bool:
    message_count: int = sum(event.get("receivers", 0) for event in rejections)  # only gossip counts receivers
    if message_count:
        # Count messages instead of senders, as asynchronous peers merge what was sent in earlier rounds.
        return message_count >= (record.messages or 0)
    rejected_clients = {event["client"] for event in rejections}
    return len(rejected_clients) >= record.clients.admitted + record.clients.rejected


def describe_rejections(federation: Federation, folder: Path, records: Sequence[RoundRecord]) -> str:
    """Return the number of rejected honest updates and the first reason, or "" if there is none."""
    count = sum(record.honest_rejected or 0 for record in records)
    if not count:
        return ""
    members = members_of(federation.experiment.federation.mode)
    whose = "" if federation.run_info.cross_silo else f" of honest {members}"  # nobody knows which sites are honest
    updates_were = format_count(count, f"update{whose} was", f"updates{whose} were")
    first_case = _describe_first_case(federation, folder, member=members.removesuffix("s"))
    remedy = "if they are too large or not finite, lower the learning rate and check the data"
    return Topic.REJECTED.warning(f"{updates_were} rejected{first_case}; {remedy}")


def _describe_first_case(federation: Federation, folder: Path, member: str) -> str:
    """Return a suffix such as " (first client 3 in round 2: <reason>)", or "" if no honest one is in the log."""
    for event in each_event(folder, "rejected"):
        if _is_honest(federation, event):
            name = str(event.get("name") or event["client"])
            sender = f"{member} {name}" if name.isdigit() else name
            return f" (first {sender} in {round_name(event['round'])}: {clip_text(event['reason'])})"
    return ""


def describe_limited_attackers(federation: Federation, folder: Path, records: Sequence[RoundRecord]) -> str:
    """Say how many updates of attackers `aggregation.norm_limit` rejected, or return "" if there is none."""
    if not federation.experiment.byzantine.clients or not any(record.clients.rejected for record in records):
        return ""
    rejected_updates = set()
    for event in each_event(folder, "rejected"):
        if "aggregation.norm_limit" in event["reason"] and not _is_honest(federation, event):
            rejected_updates.add((event["round"], event["client"]))
    if not rejected_updates:
        return ""
    updates = format_count(len(rejected_updates), "update")
    return Topic.LIMITED.warning(
        f"aggregation.norm_limit acted as a defence, and rejected {updates} of attackers; raise it to test the "
        "rule alone"
    )


def _is_honest(federation: Federation, event: Table) -> bool:
    if not federation.experiment.byzantine.has_attack:
        return True
    return not federation.participants.is_compromised(torch.tensor([event["client"]]), event["round"]).item()
