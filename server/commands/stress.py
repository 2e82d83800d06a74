"""The command that tests aggregation rules against a suite of attacks."""

import argparse
import json
import sys

from fedgen.server.commands.studies import (
    Add,
    add_change_options,
    add_json_option,
    add_run_config,
    add_worker_options,
    parse_runs_at_once,
    parse_seeds,
)


def add_stress(add: Add) -> None:
    stress = add("stress", _stress, "test aggregation rules against a fixed suite of attacks and backdoors")
    stress.add_argument("file", metavar="FILE", help="an experiment file, a Flower app, or a run to start from")
    add_run_config(stress)
    stress.add_argument(
        "--metric",
        default="",
        metavar="NAME[:min|:max]",
        help="the metric that is scored, and its better direction (default: accuracy)",
    )
    stress.add_argument(
        "--rules",
        action="append",
        default=[],
        metavar="RULE[,RULE...]",
        help="rules to compare, such as median, nnm+krum, mine:Rule or '{name = \"flag\", iterations = 1}' (default: "
        "the file's rule)",
    )
    stress.add_argument(
        "--attacks",
        metavar="NAME[,NAME...]",
        help="run only these: attacks of the suite, your own as mine:attack, '{name = \"alie\", z = 1.5}' with "
        "parameters, and 'suite' for the whole suite",
    )
    stress.add_argument("--seeds", metavar="N", help="number of seeds, counted from 0, or a list such as 5,7")
    stress.add_argument(
        "--split", choices=("test", "validation"), default="test", help="the data on which runs are scored"
    )
    stress.add_argument("--quick", action="store_true", help="run about half of the suite, for at most 60 rounds")
    stress.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="override a key")
    stress.add_argument(
        "--out", metavar="DIR", help="folder of the test; its finished runs are reused (default: runs/NAME-stress)"
    )
    add_worker_options(stress)
    add_change_options(stress)
    add_json_option(stress)


def _stress(parsed: argparse.Namespace) -> int:
    from fedgen.server.screen.run_view import study_view_for
    from fedgen.server.study.study import StudyStopped
    from fedgen.settings.parsing import parse_override, parse_values

    rules = [rule for text in parsed.rules for rule in parse_values(f"aggregation.rule={text}")[1]]
    attacks = [] if parsed.attacks is None else parse_values(f"byzantine.attack={parsed.attacks}")[1]
    seeds = None if parsed.seeds is None else parse_seeds(parsed.seeds)
    overrides = dict(map(parse_override, parsed.set)) | ({"runtime.address": parsed.address} if parsed.address else {})
    at_once = parse_runs_at_once(parsed.runs_at_once)
    try:
        with study_view_for(sys.stdout, json=parsed.json) as view:
            from fedgen.server.study.stress_test.stress import run_stress  # needs torch
            from fedgen.server.study.stress_test.suite import StressRequest

            request = StressRequest(
                rules, attacks, seeds, parsed.split, parsed.quick, overrides, parsed.out, parsed.metric
            )
            result = run_stress(parsed.file, request, at_once, parsed.accept_code, view, parsed.rerun_changed)
    except StudyStopped as stopped:
        folder = stopped.study.folder
        words = f"Stopped. The same command continues the test in {folder}."
        print(json.dumps({"folder": str(folder), "state": "stopped"}) if parsed.json else words, flush=True)
        return 130
    print(json.dumps(result.to_json()) if parsed.json else f"\n{result}\n\nSee {result.page}", flush=True)
    return 0 if result.state == "completed" else 1
