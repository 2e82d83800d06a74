"""The cross-silo commands: `fedgen sites` at the server, and `fedgen site` at a site."""

import argparse
import sys
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from fedgen.basics.amounts import format_count
from fedgen.files.local_path import local_path
from fedgen.server.commands.studies import Add
from fedgen.server.store.file_names import EXHIBITS

if TYPE_CHECKING:
    from fedgen.plugins.sites.client.check import Trial
    from fedgen.plugins.sites.client.site import Site


def add_site_commands(add: Add) -> None:
    sites = _subcommands_of(
        add("sites", _nothing, "cross-silo deployment, at the server: certificates, keys and status of sites")
    )
    init = _add_subcommand(
        sites, "init", _sites_init, "write certificates and sites.toml, and print the SuperLink command"
    )
    init.add_argument("folder", metavar="FOLDER", help="a new folder")
    init.add_argument("--host", action="append", default=[], help="name or address that sites connect to")
    new = _add_subcommand(sites, "add", _sites_add, "add a site by its public key")
    new.add_argument("key", metavar="KEY.pub", help="the public key that `fedgen site init` wrote at the site")
    new.add_argument("--name", help="its name (default: that of the file)")
    new.add_argument("--sites", metavar="FILE", default="sites.toml", help="the server's file (sites.toml)")

    status = _add_subcommand(
        sites, "status", _sites_status, "show which sites are connected, and their updates in a run"
    )
    status.add_argument("run", metavar="RUN", nargs="?", help="a run folder")
    status.add_argument("--sites", metavar="FILE", default="sites.toml", help="the server's file (sites.toml)")
    ask = _add_subcommand(
        sites, "ask", _sites_ask, "compute one statistic over the rows of all sites (federated analytics)"
    )
    ask.add_argument("question", choices=("count", "mean", "histogram", "correlation"), help="the statistic")
    ask.add_argument("columns", metavar="COLUMN", nargs="*", help="the columns of the statistic")
    ask.add_argument("--where", action="append", default=[], metavar="CONDITION", help='such as "age >= 60"')
    ask.add_argument("--epsilon", type=float, help="add noise for row-level differential privacy")
    ask.add_argument(
        "--smallest", type=int, metavar="ROWS", help="without noise: minimum rows of a reported group (10)"
    )
    ask.add_argument("--secure", action="store_true", help="use secure aggregation: reveal only the sum")
    ask.add_argument("--sites", metavar="FILE", default="sites.toml", help="the server's file (sites.toml)")
    ask.add_argument("--out", metavar="FOLDER", help="run folder (default runs/question-TIME)")

    demo = _add_subcommand(sites, "demo", _sites_demo, "run a demo on this machine, with a SuperLink and three sites")
    demo.add_argument("folder", metavar="FOLDER", help="a new folder for all files")

    site = _subcommands_of(add("site", _nothing, "cross-silo deployment, at a site: take part with local data"))
    begin = _add_subcommand(site, "init", _site_init, "write a commented site file and a key pair")
    begin.add_argument("file", metavar="FILE", help="a new file, named after the site, such as basel.toml")
    for name, function, help in (
        ("check", _site_check, "explain the newest offer and try it on the data, without the network"),
        ("join", _site_join, "answer the server's requests until the process is stopped"),
        ("reset", _site_reset, "delete the models and client states that this site stores"),
    ):
        _add_subcommand(site, name, function, help).add_argument("file", metavar="FILE", help="the site file")
    model = _add_subcommand(site, "model", _site_model, "write the newest model of this site, as `fedgen export` does")
    model.add_argument("file", metavar="FILE", help="the site file")
    model.add_argument("--out", metavar="FOLDER", required=True, help="a new folder, for `fedgen predict` or torch")
    model.add_argument("--with-rare-categories", action="store_true", help="write it although it names rare categories")
    accept = _add_subcommand(site, "accept", _site_accept, "allow an experiment that was offered")
    accept.add_argument("file", metavar="FILE", help="the site file")
    accept.add_argument("digest", metavar="EXPERIMENT", help="its digest, as the site's log shows it")


def _subcommands_of(parser: argparse.ArgumentParser) -> argparse._SubParsersAction[argparse.ArgumentParser]:
    return parser.add_subparsers(title="commands", metavar="COMMAND", required=True)


def _add_subcommand(
    group: argparse._SubParsersAction[argparse.ArgumentParser],
    name: str,
    function: Callable[[argparse.Namespace], int],
    help: str,
) -> argparse.ArgumentParser:
    parser: argparse.ArgumentParser = group.add_parser(name, help=help, description=help)
    parser.set_defaults(command=function)
    return parser


def _nothing(parsed: argparse.Namespace) -> int:
    """Never called: a command of the group is required."""
    return 2


def _sites_init(parsed: argparse.Namespace) -> int:
    from fedgen.plugins.sites.server.sites_file import begin_study

    print(begin_study(local_path(parsed.folder, "FOLDER"), parsed.host))
    return 0


def _sites_add(parsed: argparse.Namespace) -> int:
    from fedgen.plugins.sites.server.sites_file import add_site

    key = Path(parsed.key)
    print(add_site(Path(parsed.sites), key, parsed.name or key.stem))
    return 0


def _sites_status(parsed: argparse.Namespace) -> int:
    from fedgen.plugins.sites.server.sites_file import SitesFile
    from fedgen.plugins.sites.server.status import status

    for line in status(SitesFile.read(Path(parsed.sites)), Path(parsed.run) if parsed.run else None):
        print(line)
    return 0


def _sites_ask(parsed: argparse.Namespace) -> int:
    from fedgen.files.progress import reporting_to
    from fedgen.plugins.tables.analytics_query import ANSWER
    from fedgen.server.formatting import align_columns
    from fedgen.server.run.start import run
    from fedgen.server.store.stored_run import StoredRun
    from fedgen.settings.experiment import Experiment

    question = {"name": "question", "ask": parsed.question, "columns": parsed.columns, "where": parsed.where}
    optional = {"epsilon": parsed.epsilon, "smallest": parsed.smallest}
    experiment = Experiment(
        experiment={"name": "question"},
        training={"method": {**question, **{key: value for key, value in optional.items() if value is not None}}},
        privacy={"sums": "secure"} if parsed.secure else {},
        runtime={"sites": parsed.sites},
    )
    with reporting_to(cache(partial(print, file=sys.stderr))):  # print each waiting message once
        result = run(experiment, parsed.out, progress=False)
    (answer,) = (line for line in StoredRun(result.folder).lines(EXHIBITS) if line["name"] == ANSWER)
    cells = [["" if cell is None else str(cell) for cell in row] for row in answer["rows"]]
    print(f"{answer['caption']}\n\n{align_columns([answer['heads'], *cells])}")
    ledger = StoredRun(result.folder).privacy
    if ledger and (epsilon := ledger["epsilon"].get("sample")):
        print(f"\nThe answer is ({epsilon:.3g}, {ledger['delta']:g})-differentially private for every row.")
    return result.exit_code


def _sites_demo(parsed: argparse.Namespace) -> int:
    from fedgen.plugins.sites.server.demo import run_demo
    from fedgen.server.commands.starters import PATIENTS, TEMPLATES

    run_demo(local_path(parsed.folder, "FOLDER"), TEMPLATES / PATIENTS)
    return 0


def _site_init(parsed: argparse.Namespace) -> int:
    from fedgen.plugins.sites.server.sites_file import begin_site

    print(begin_site(local_path(parsed.file, "FILE")))
    return 0


def _site(parsed: argparse.Namespace) -> Site:
    from fedgen.plugins.sites.client.site import Site
    from fedgen.plugins.sites.client.site_file import SiteFile

    return Site(SiteFile.read(Path(parsed.file)), say=lambda sentence: print(sentence, flush=True))


def _site_check(parsed: argparse.Namespace) -> int:
    from fedgen.plugins.sites.client.check import check, check_models_are_here, try_offer
    from fedgen.plugins.sites.client.keys import private_key, read_certificate

    site = _site(parsed)
    offer = site.states.newest_offer()
    if offer is None:
        print(*check(site))
    else:
        check_models_are_here(site, offer)
        _explain(site, try_offer(site, offer))
    private_key(site.file.key)
    read_certificate(site.file.beside(site.file.keys.root_certificates))
    return 0


def _explain(site: Site, trial: Trial) -> None:
    """Print and log the dry run and the consent text, and write them as a page beside the offer."""
    from fedgen.plugins.sites.client.consent import describe_offer
    from fedgen.plugins.sites.client.offer import SHOWN_DIGITS
    from fedgen.server.drawing.page import page

    sections = describe_offer(site, trial)
    sentences = [*trial.sentences]
    path = site.states.store_offer(trial.offer).with_suffix(".html")
    title = f"Experiment {trial.offer.digest[:SHOWN_DIGITS]}"
    path.write_text(page("offer.html.jinja", (), title=title, words=sections, sentences=sentences), "utf-8")
    lines = (f"{question}: {answer}" for question, answer in sections.items())
    site.log.note("explained", "\n".join([*sentences, *lines]), experiment=trial.offer.digest, words=sections)
    print(f"The same text as a web page: {path}")


def _site_join(parsed: argparse.Namespace) -> int:
    from fedgen.plugins.sites.superlink.site_connection import serve

    site = _site(parsed)
    file = site.file
    file.check_data()
    serve(file.keys.server, file.beside(file.keys.root_certificates), file.key, site.answer, site.log.say)
    return 0


def _site_accept(parsed: argparse.Namespace) -> int:
    from fedgen.plugins.sites.client.check import try_offer
    from fedgen.plugins.sites.client.offer import SHOWN_DIGITS

    site = _site(parsed)
    _explain(site, try_offer(site, site.states.known_offer(parsed.digest)))
    accepted = site.states.accept(parsed.digest)
    print(f"Accepted {accepted[:SHOWN_DIGITS]}; it continues when the server asks again.")
    return 0


def _site_model(parsed: argparse.Namespace) -> int:
    from fedgen.files.toml_json import read_json
    from fedgen.plugins.sites.export import export_own_model
    from fedgen.server.store.file_names import CARD

    site = _site(parsed)
    folder = export_own_model(site, Path(parsed.out), parsed.with_rare_categories)
    common = site.states.common_model()
    training = read_json(folder / CARD)["training"]
    print(
        f"Wrote {folder}: the newest model here, of {training['method']} after "
        f"{format_count(training['rounds'], 'round')} "
        f"of the experiment {training['name']!r}{common.metrics_text if common else ''}."
    )
    return 0


def _site_reset(parsed: argparse.Namespace) -> int:
    count = _site(parsed).states.reset()
    deleted = f", and has deleted the models of {format_count(count, 'run')}" if count else ""
    print(f"This site starts again in every run{deleted}.")
    return 0
