"""Several participants in one process, each with a connection and a key. The arguments are their files."""

import sys
import threading
from functools import partial
from pathlib import Path

from fedgen.plugins.sites.client.site import Site
from fedgen.plugins.sites.client.site_file import SiteFile
from fedgen.plugins.sites.superlink.site_connection import serve


def join(path: Path) -> None:
    """Take part until the process ends."""
    site = Site(SiteFile.read(path), say=lambda sentence: None)
    keys = site.file.keys
    serve(
        keys.server,
        site.file.beside(keys.root_certificates),
        site.file.key,
        site.answer,
        partial(print, site.file.name, flush=True),
    )


if __name__ == "__main__":
    threads = [threading.Thread(target=join, args=(Path(word),)) for word in sys.argv[1:]]
    for thread in threads:
        thread.start()
    for thread in threads:  # flwr starts others, which Python refuses once the first has ended
        thread.join()
