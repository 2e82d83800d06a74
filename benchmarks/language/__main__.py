"""python -m benchmarks.language [--tiny] [one_client] [four_clients] [attacked] [precision] [prompted]"""

from benchmarks.helpers.harness import run_benchmark
from benchmarks.language.attacked import attacked
from benchmarks.language.four_clients import four_clients
from benchmarks.language.one_client import one_client
from benchmarks.language.precision import precision
from benchmarks.language.prompted import prompted

PARTS = {
    "one_client": one_client,
    "four_clients": four_clients,
    "attacked": attacked,
    "precision": precision,
    "prompted": prompted,
}

if __name__ == "__main__":
    run_benchmark("language", ("torch", "transformers", "peft"), PARTS, (), seeds=1)
