"""Commands for what comes before and after a run: describe, doctor, predict, sample, export, audit."""

import argparse
import json
import shlex
import sys
from contextlib import nullcontext
from dataclasses import asdict
from pathlib import Path

from fedgen.server.commands.studies import Add, add_json_option

DOCTOR_FILE = "fedgen-doctor.json"


def add_audit(add: Add) -> None:
    audit = add(
        "audit",
        _audit,
        "audit what a trained generator or model leaks about individuals (membership and attribute inference)",
    )
    audit.add_argument("folder", metavar="RUN", help="the run folder")
    audit.add_argument("--out", metavar="FOLDER", help="folder for audit.html and audit.json (default: the run folder)")
    audit.add_argument(
        "--column",
        action="append",
        default=[],
        metavar="NAME",
        help="a sensitive column for attribute inference; may be repeated",
    )
    add_json_option(audit)


def _audit(parsed: argparse.Namespace) -> int:
    from fedgen import audit
    from fedgen.server.formatting import printable

    findings = audit(parsed.folder, parsed.column, parsed.out)
    print(f"{findings.verdict}. What was tried, and what it does not prove: {findings.page}")
    if findings.export_verdict is not None:
        for verdict in (findings.verdicts[0], findings.export_verdict):
            print(printable(f"{verdict.about}: {verdict.said}{f' {verdict.advice}' * (verdict.safe is False)}"))
    if findings.planted is not None:
        amount = "less than" if findings.broken else "what"
        limit = f"A planted record can show an epsilon of up to {findings.planted.visible:.1f}"
        print(f"{limit}; the noise itself was measured, and is {amount} the ledger charges.")
    if parsed.json:
        print(json.dumps(findings.to_json()), flush=True)
    return int(findings.broken)


def add_describe(add: Add) -> None:
    describe = add("describe", _describe, "draft a schema for a table: types, ranges, categories and constraints")
    describe.add_argument("file", metavar="TABLE", help="the table (CSV or Parquet)")
    describe.add_argument("--out", metavar="FILE", help="the new schema file (TOML); default: print it")
    describe.add_argument("--label", metavar="COLUMN", help="label column (default: the last one, if it is suitable)")
    describe.add_argument(
        "--client", metavar="COLUMN", help="column that names each row's client (default: client, if it exists)"
    )
    describe.add_argument("--decimal", choices=[".", ","], help="decimal separator, if the file is ambiguous")
    describe.add_argument(
        "--no-header", action="store_true", help="the file has no header; columns are named 0, 1, ..."
    )
    _add_encoding(describe)


def _add_encoding(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--encoding",
        metavar="NAME",
        help="encoding of a text file, such as cp1252 (default: its byte order mark, or UTF-8)",
    )


def _describe(parsed: argparse.Namespace) -> int:
    from fedgen.basics.column_summary import lines
    from fedgen.errors import SettingError
    from fedgen.files.folders import data_folder, locate
    from fedgen.files.text import AS_OPTION, encoded_as
    from fedgen.machine.memory import without_garbage_collection
    from fedgen.plugins.tables.drafting.describe import describe_data
    from fedgen.server.formatting import printable

    path = locate(data_folder(None), parsed.file, "TABLE")
    out = None if parsed.out is None else Path(parsed.out)
    if out is not None and out.exists():
        raise SettingError(f"--out {parsed.out!r} exists already; name another file")
    with without_garbage_collection(), encoded_as(parsed.encoding, [path], AS_OPTION):
        table = describe_data(path, parsed.label, parsed.client, parsed.decimal, not parsed.no_header)
    print(*map(printable, lines(table.overview)), sep="\n", file=sys.stderr)
    for remark in table.remarks:
        print(f"note: {printable(remark)}", file=sys.stderr)
    if out is None:
        print(table.draft, end="")
        return 0
    try:
        out.write_text(str(table.draft), encoding="utf-8")
    except OSError as error:
        raise SettingError(f"--out {parsed.out!r} cannot be written: {error.strerror}") from error
    print(f'Wrote {out}. Read and correct it, then add schema = "{out.name}" to data.dataset, or to test of sites.toml')
    return 0


def add_doctor(add: Add) -> None:
    doctor = add("doctor", _doctor, "check this machine, or every node of a cluster, and say what to fix")
    doctor.add_argument("--address", metavar="ADDRESS", help="a Ray cluster, such as 10.0.0.5:6379")
    doctor.add_argument(
        "--gpu", action="store_true", help="compare each method on every GPU with the CPU, and try a sweep and a resume"
    )
    doctor.add_argument(
        "--out", metavar="FILE", help=f"with --gpu: the file to attach to a bug report (default: {DOCTOR_FILE})"
    )
    doctor.add_argument("--json", action="store_true", help="print one JSON object")


def _doctor(parsed: argparse.Namespace) -> int:
    """Exit code 1 if there is a problem; warnings do not count."""
    from fedgen.errors import FedgenError, SettingError
    from fedgen.server.doctor.machine import as_text, connection_problem, examine, examine_nodes

    if parsed.gpu:
        return _doctor_of_gpus(parsed)
    if parsed.out:
        raise SettingError("--out names the file of `fedgen doctor --gpu`; add --gpu, or redirect the output")
    findings_of = {"this machine": examine()}
    if parsed.address:
        try:
            findings_of |= examine_nodes(parsed.address)
        except FedgenError as error:
            findings_of[f"cluster {parsed.address}"] = [connection_problem(error)]
    if parsed.json:
        print(json.dumps({machine: [asdict(finding) for finding in each] for machine, each in findings_of.items()}))
    else:
        print(as_text(findings_of))
    return int(any(finding.state == "problem" for findings in findings_of.values() for finding in findings))


def _doctor_of_gpus(parsed: argparse.Namespace) -> int:
    """Exit code 1 if a GPU fails, differs from the CPU or from itself, or another check fails; 2 without a GPU."""
    from fedgen.machine.device import gpus
    from fedgen.server.doctor import collective as exchange_doctor
    from fedgen.server.doctor import transfer as transfer_doctor
    from fedgen.server.doctor import workflows as workflow_doctor
    from fedgen.server.doctor.gpu import as_table, examine_gpus
    from fedgen.server.pools.on_ray.ray_workers import workers_kept

    # 1. Examine each GPU and, if there are several and all are healthy, the links between them.
    reports = examine_gpus(parsed.address)
    healthy = all(report.healthy for report in reports)
    workflows = workflow_doctor.examine_workflows() if gpus() else []  # the head of a cluster may have none
    transfers, exchange = [], []
    if healthy and len(reports) > 1:
        with workers_kept():
            transfers = transfer_doctor.examine_transfers(parsed.address, len(reports))
            exchange = exchange_doctor.examine_exchange(parsed.address, len(reports))

    # 2. Print the findings, and save them. A file that cannot be written does not change the exit code.
    found = {
        "gpus": [*map(asdict, reports)],
        "workflows": [*map(asdict, workflows)],
        "transfers": [*map(asdict, transfers)],
        "exchange": [*map(asdict, exchange)],
    }
    if parsed.json:
        print(json.dumps(found))
    else:
        print(as_table(reports), *workflow_doctor.as_lines(workflows), sep="\n")
        for line in (*transfer_doctor.as_lines(transfers), *exchange_doctor.as_lines(exchange)):
            print(line)
    path = Path(parsed.out or DOCTOR_FILE)
    try:
        path.write_text(json.dumps(found, indent=2) + "\n", "utf-8")
        print(f"Wrote {path}, which you can attach to a bug report.", file=sys.stderr)
    except OSError as error:
        print(f"note: {path} could not be written ({error.strerror}); name another file with --out", file=sys.stderr)

    is_connected = all(check.has_passed for check in transfers) and exchange_doctor.has_passed(exchange)
    return int(not (healthy and is_connected) or any(check.error for check in workflows))


def add_predict(add: Add) -> None:
    predict = add("predict", _predict, "predict labels for new samples, or generate text for prompts")
    predict.add_argument("folder", metavar="RUN", help="the run folder, or a folder written by fedgen export")
    predict.add_argument(
        "data",
        metavar="DATA",
        help="new samples in the format of the training data: a table, images, texts or arrays; or one prompt",
    )
    predict.add_argument("--out", metavar="FILE", help=".csv, .xlsx or .parquet (default: CSV on stdout)")
    _add_format(predict, "the samples")
    _add_encoding(predict)
    predict.add_argument(
        "--client", metavar="CLIENT", help="use the personalised model of this client, by name or number"
    )
    predict.add_argument("--best", action="store_true", help="use the round with the best validation metric")
    predict.add_argument("--skip", action="store_true", help="skip samples that cannot be read")
    predict.add_argument(
        "--max-new-tokens", type=int, metavar="COUNT", help="maximum length of a generated text (default: the run's)"
    )


def _add_format(parser: argparse.ArgumentParser, source: str) -> None:
    parser.add_argument(
        "--format",
        choices=["plain", "table"],
        default="plain",
        help=f"plain: with commas and decimal points (default); table: in the format of the table of {source}",
    )


def _predict(parsed: argparse.Namespace) -> int:
    from fedgen.basics.notes import WarningNote
    from fedgen.basics.table_file_format import PLAIN
    from fedgen.files.table_file import TableFile, lines_of
    from fedgen.files.text import AS_OPTION, encoded_as
    from fedgen.server.exports.export_model import open_model

    target = None if parsed.out is None else TableFile(Path(parsed.out))
    trained = open_model(Path(parsed.folder), parsed.client, parsed.best)
    blocks = trained.blocks(parsed.data, parsed.skip, parsed.max_new_tokens)
    remarks: dict[str, None] = {}
    count = 0
    with encoded_as(parsed.encoding, [Path(parsed.data)], AS_OPTION), nullcontext() if target is None else target:
        for predictions in blocks:
            form = predictions.form if parsed.format == "table" else PLAIN
            if target is None:
                sys.stdout.write(lines_of(predictions.table(), not count, form))
            else:
                target.form = form
                target.add(predictions.table())
            remarks |= dict.fromkeys(predictions.remarks)
            count += len(predictions)
    for remark in remarks:
        print(f"{'warning' if isinstance(remark, WarningNote) else 'note'}: {remark}", file=sys.stderr)
    if target is not None:
        print(f"Wrote {parsed.out}: {count:,} prediction{'s' * (count != 1)}.")
    return 0


def add_sample_commands(add: Add) -> None:
    sample = add("sample", _sample, "draw labelled samples from a trained generator")
    sample.add_argument("folder", metavar="RUN", nargs="?", help="the run folder, or a folder written by fedgen export")
    sample.add_argument("--n", type=int, required=True, metavar="COUNT", help="number of samples")
    labels = sample.add_mutually_exclusive_group()
    labels.add_argument("--label", metavar="CLASS", help="samples of this class only, by name or number")
    labels.add_argument("--balanced", action="store_true", help="the same number of samples for every class")
    labels.add_argument("--like-data", action="store_true", help="the class frequencies of the training data (default)")
    sample.add_argument(
        "--where", nargs="+", metavar="COLUMN=VALUE", help="only rows that satisfy all these conditions"
    )
    sample.add_argument("--seed", type=int, default=0, metavar="SEED", help="random seed (default: 0)")
    sample.add_argument(
        "--out",
        required=True,
        metavar="PATH",
        help="a folder (one PNG per image, by class), .png (a grid), .csv, .xlsx or .parquet (a table), .npz (arrays)",
    )
    _add_format(sample, "the training data")
    sample.add_argument(
        "--own-code", action="store_true", help="execute the custom module that an exported model card names"
    )

    export = add("export", _export, "export a trained model or generator as a self-contained folder")
    export.add_argument("folder", metavar="RUN", help="the run folder")
    export.add_argument(
        "--out", required=True, metavar="FOLDER", help="the new folder for the tensors and the model card"
    )
    export.add_argument(
        "--client", metavar="CLIENT", help="use the personalised model of this client, by name or number"
    )
    export.add_argument("--adapter", action="store_true", help="write only the LoRA adapter, in the format of peft")
    export.add_argument(
        "--with-keys", action="append", default=[], metavar="FILE", help="copy this source file although it has a key"
    )
    export.add_argument("--with-rare-categories", action="store_true", help="export although it names rare categories")
    for command in (sample, export):
        command.add_argument("--best", action="store_true", help="use the round with the best validation metric")


def _run_behind(conditions: list[str]) -> str:
    """Remove and return the run folder that argparse has taken for a condition of --where."""
    from fedgen.errors import SettingError

    folder = next((word for word in reversed(conditions) if Path(word).is_dir()), None)
    if folder is None:
        raise SettingError("name the folder of the run: fedgen sample RUN --n COUNT --out FILE")
    conditions.remove(folder)
    return folder


def _sample(parsed: argparse.Namespace) -> int:
    from fedgen.registry import search_in
    from fedgen.server.samples.draw import sample_into

    labels = "balanced" if parsed.balanced else parsed.label and [parsed.label] * parsed.n  # or a class of that name
    if parsed.own_code:
        search_in((str(Path.cwd()),))
    target = Path(parsed.out)
    folder = parsed.folder or _run_behind(parsed.where or [])
    summary = sample_into(
        folder, target, parsed.n, labels, parsed.seed, parsed.own_code, parsed.best, parsed.where, parsed.format
    )
    print(summary)
    return 0


def _export(parsed: argparse.Namespace) -> int:
    from fedgen.server.formatting import printable
    from fedgen.server.samples.export import export
    from fedgen.server.samples.exported import read_card
    from fedgen.server.samples.trained import REVEALING, notice_of_rows
    from fedgen.server.store.file_names import CARD, CODE, KIND, README
    from fedgen.server.store.run_folder import read_object

    folder = export(
        parsed.folder,
        parsed.out,
        parsed.best,
        parsed.client,
        parsed.adapter,
        parsed.with_keys,
        parsed.with_rare_categories,
    )
    if (folder / CODE).exists():
        print(f"Wrote {folder}. {folder / README} says what it needs, and has the lines that use it.")
        return 0
    if read_object(folder / CARD).get("kind") == KIND:
        print(f"Wrote {folder}. {folder / README} has the lines that load it with Hugging Face's libraries.")
        if unchecked := read_object(folder / CARD).get("unchecked"):
            print(f"Note: {unchecked}")
        return 0
    card = read_card(folder)
    file = "samples.npz" if card.get("table") is None else "rows.csv"
    again = shlex.join(["fedgen", "sample", str(folder), "--n", "100", "--out", file])
    privacy = notice_of_rows(card.get("privacy"))
    privacy = "Privacy: none, samples may reveal training data." if privacy == REVEALING else privacy
    alone = f" with torch alone, as {folder / README} says, or" if card.get("programs") else ""
    print(f"Wrote {folder}. {privacy} Draw from it{alone}: {again}")
    if isinstance(membership := card.get("membership"), dict):
        print(printable(membership["summary"]))
    return 0
