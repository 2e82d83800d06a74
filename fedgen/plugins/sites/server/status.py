"""`fedgen sites status`: which sites are connected, and what each has contributed to a run."""

from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

from fedgen.plugins.sites.client.keys import read_certificate
from fedgen.plugins.sites.server.sites_file import SitesFile
from fedgen.plugins.sites.superlink.presence import Presence, presences
from fedgen.plugins.sites.superlink.server_connection import connection_errors, key_bytes, register
from fedgen.server.formatting import align_columns, join_words
from fedgen.server.store.logs import read_events
from fedgen.server.store.stored_run import StoredRun


def status(file: SitesFile, run: Path | None) -> Iterator[str]:
    """Yield the lines of the status report. This also registers newly added keys with the SuperLink."""
    keys = file.keys
    root = read_certificate(file.beside(keys.root_certificates))
    with connection_errors(keys.address):
        new = register(keys.address, root, key_bytes(file.public_keys))
    by_name = presences(keys.address, root)
    stored = None if run is None else StoredRun(run)
    heads = ["participant", "now", *(["updates", "last lost"] if stored else [])]
    sent, lost = ({}, {}) if stored is None else _contributions(stored)
    lines = [
        [name, _describe_presence(by_name.get(name)), *([str(sent.get(name, 0)), lost.get(name, "")] if stored else [])]
        for name in keys.names
    ]
    yield align_columns([heads, *lines])
    if stored:
        rounds = stored.setting("federation", "rounds")
        yield f"{run}: {len(stored.records)} of {rounds} rounds, {stored.state}."
    if new:
        yield f"The SuperLink knows the keys of {join_words(new)} from now on; ask again in some seconds."
    if missing := [
        name for name in keys.names if name not in new and not (name in by_name and by_name[name].connected)
    ]:
        files = join_words(f"{name}.toml" for name in missing)
        yield f"Not connected: {join_words(missing)}. There, start `fedgen site join` with {files}."


def _describe_presence(presence: Presence | None) -> str:
    """Describe whether a site is connected, and since when."""
    if presence is None or presence.since is None:
        return "connected" if presence and presence.connected else "never connected"
    when = presence.since.astimezone().strftime("%Y-%m-%d %H:%M:%S")
    return f"connected since {when}" if presence.connected else f"gone since {when}"


def _contributions(stored: StoredRun) -> tuple[Mapping[str, int], Mapping[str, str]]:
    """Return each site's number of admitted updates, and the round and the reason of its last failure."""
    counted: Counter[str] = Counter()
    lost = {}
    for event in read_events(stored.folder, stored.notices):
        if event["event"] == "admitted":
            counted.update(event.get("names", ()))
        elif event["event"] in ("failed", "rejected") and "name" in event:
            lost[event["name"]] = f"round {event['round']}: {event['reason']}"
    return counted, lost
