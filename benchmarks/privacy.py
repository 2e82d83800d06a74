"""What secure aggregation costs, and fedgen's accountant beside Google's dp-accounting.

python -m benchmarks.privacy [--tiny] [--dp-accounting PYTHON]

A sum is computed in this process, without a network, and nobody leaves. PYTHON is the interpreter of an environment
with dp-accounting, which requires attrs < 24.
"""

import argparse
import json
import subprocess
from collections.abc import Callable
from time import process_time

import torch
from cryptography.hazmat.primitives.asymmetric import ec

from benchmarks.helpers.harness import header, table
from fedgen import Experiment
from fedgen.contracts import PrivacyCost
from fedgen.plugins.sites.client.masks import Participant, SumParameters, unmask_sum
from fedgen.privacy.accountant import compose_epsilon

SUMS = ((3, 100_000), (10, 100_000), (30, 100_000), (10, 10_000_000))
"""(participants, numbers of an update)"""

RELEASES = ((1.0, 0.01, 1_000), (0.8, 0.2, 40), (4.0, 0.05, 10_000), (0.6, 0.1, 100))
"""(noise multiplier, sampling rate, steps)"""

OF_GOOGLE = """
import json, sys, time
from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent
from dp_accounting.pld import PLDAccountant
multiplier, rate, steps = json.loads(sys.argv[1])
began = time.process_time()
epsilon = PLDAccountant().compose(PoissonSampledDpEvent(rate, GaussianDpEvent(multiplier)), steps).get_epsilon(1e-5)
print(json.dumps([epsilon, time.process_time() - began]))
"""


def timed[Result](work: Callable[[], Result]) -> tuple[Result, float]:
    began = process_time()
    return work(), process_time() - began


def of_sum(count: int, size: int) -> list[object]:
    """CPU seconds of a participant and of the server, and the bytes that a participant sends beside its numbers."""
    members = [*range(count)]
    terms = SumParameters("a sum", tuple(members), Experiment(privacy={"sums": "secure"}).min_clients_of(count))
    privates = [ec.generate_private_key(ec.SECP384R1()) for _ in members]
    publics = {member: private.public_key() for member, private in enumerate(privates)}
    parts = [Participant(terms, member, privates[member], publics) for member in members]
    numbers = torch.ones(size, dtype=torch.int64)
    total = torch.zeros_like(numbers)
    began = process_time()
    keys = {part.number: part.advertised for part in parts}
    begun = {part.number: {**keys[part.number].record(), **part.share_keys(keys)} for part in parts}
    sealed = json.loads(json.dumps({member: answer["sealed"] for member, answer in begun.items()}))
    for part in parts:
        mail = {other: bytes.fromhex(sealed[str(other)][str(part.number)]) for other in {*members} - {part.number}}
        total += part.mask_input(numbers, mail, "a request")
    signatures = {part.number: part.sign_survivors(members) for part in parts}
    opened = {part.number: part.reveal_shares(members, signatures) for part in parts}
    each_s = (process_time() - began) / count
    result, server_s = timed(lambda: unmask_sum(total, terms, begun, members, opened, "a request"))
    assert torch.equal(result, count * numbers)
    beside = len(json.dumps([begun[0], signatures[0].hex(), opened[0]]))
    return [count, f"{size:,}", f"{each_s:.3f}", f"{server_s:.3f}", f"{beside:,}"]


def of_accountants(release: tuple[float, float, int], python: str | None) -> list[object]:
    multiplier, rate, steps = release
    results = [timed(lambda: compose_epsilon((PrivacyCost("steps", multiplier, rate=rate, times=steps),), 1e-5))]
    if python:
        results.append(json.loads(subprocess.check_output([python, "-c", OF_GOOGLE, json.dumps(release)])))
    return [*release, *(f"{epsilon:.4f} in {seconds:.3f} s" for epsilon, seconds in results)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tiny", action="store_true")
    parser.add_argument("--dp-accounting", metavar="PYTHON")
    parsed = parser.parse_args()
    cases = slice(1 if parsed.tiny else None)
    print(header("python -m benchmarks.privacy", ("torch", "numpy", "cryptography", "pycryptodome")))
    columns = ("sites", "parameters", "per site (s)", "server (s)", "overhead per site (bytes)")
    print(table(columns, [of_sum(*case) for case in SUMS[cases]]))
    compose_epsilon((PrivacyCost("loads scipy", 2.0, rate=0.5),), 1e-5)
    columns_of_epsilon = ["multiplier", "rate", "steps", "fedgen", *(["dp-accounting"] if parsed.dp_accounting else [])]
    print(table(columns_of_epsilon, [of_accountants(release, parsed.dp_accounting) for release in RELEASES[cases]]))


if __name__ == "__main__":
    main()
