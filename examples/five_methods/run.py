"""The five methods in one system.

python examples/five_methods/run.py [--quick] [--mnist | --images DIR --shifted DIR]
"""

import argparse
import sys
import tomllib
from pathlib import Path

from domains import own_domains
from leave_out import VARIANTS, run_variant
from page import Runs, write_page
from stages import Changes, Stages

from fedgen import FedgenError, RunStopped


def parse_change(text: str) -> tuple[str, object]:
    """Parse KEY=VALUE. The value is read as TOML, or else as a string."""
    key, _, value = text.partition("=")
    try:
        return key, tomllib.loads(f"value = {value}")["value"]
    except tomllib.TOMLDecodeError:
        return key, value


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Run the three stages, and write one page with their results.")
    data = parser.add_mutually_exclusive_group()
    data.add_argument("--mnist", action="store_true", help="use MNIST and USPS instead of the built-in digits")
    data.add_argument("--images", type=Path, metavar="DIR", help="your images, in a folder for each class")
    parser.add_argument("--shifted", type=Path, metavar="DIR", help="images of the same classes from another domain")
    parser.add_argument("--quick", action="store_true", help="use fewer peers and rounds, to end in under a minute")
    parser.add_argument("--leave-out", action="store_true", help="add a table that leaves each method out in turn")
    parser.add_argument("--address", help="an existing Ray cluster")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="change a key of every stage")
    parser.add_argument(
        "--out", type=Path, default=Path("runs/five-methods"), help="the folder of the runs and the page"
    )
    options = parser.parse_args()
    if (options.images is None) != (options.shifted is None):
        parser.error("--images and --shifted go together: stages 1 and 2 train on the first, and stage 3 on the second")
    return options


def domains_of(options: argparse.Namespace) -> tuple[Changes, ...]:
    if options.images:
        return own_domains(options.images, options.shifted)
    return ({"data.dataset.domain": "mnist"}, {"data.dataset.domain": "usps"}) if options.mnist else ({}, {})


def main() -> None:
    options = parse_options()
    changes = dict(map(parse_change, options.set)) | ({"runtime.address": options.address} if options.address else {})
    stages = Stages(options.out.resolve(), domains_of(options), changes, options.quick)
    stages.check()

    print("Stage 1 of 3: the generator", file=sys.stderr)
    generator = stages.generator({})
    print("Stage 2 of 3: the classifier, and its baseline without generated samples", file=sys.stderr)
    classifier = stages.classifier(generator, {})
    baseline = stages.classifier(None, {"experiment.name": "classifier-baseline"})
    print("Stage 3 of 3: adaptation to the shifted domain", file=sys.stderr)
    adapted = stages.adaptation(classifier, {})
    for result in (generator, classifier, adapted):
        print(result.sha256, result.folder.name)

    variants = {title: run_variant(stages, variant) for title, variant in VARIANTS.items() if options.leave_out}
    runs = Runs(generator, classifier, baseline, adapted)
    print(write_page(stages.out, runs, variants, options.set, options.quick))


if __name__ == "__main__":
    try:
        main()
    except RunStopped:
        print("The same command continues the run.", file=sys.stderr)
        sys.exit(130)
    except FedgenError as error:
        sys.exit(f"error: {error}")
