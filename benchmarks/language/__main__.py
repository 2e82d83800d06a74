"""python -m benchmarks.language [--tiny] [SEED ...] [PART ...], with the parts of `PARTS`"""

from benchmarks.helpers.harness import run_benchmark
from benchmarks.language.attacked import attacked
from benchmarks.language.dpo_cluster import dpo_cluster
from benchmarks.language.four_clients import four_clients
from benchmarks.language.lora_speed import lora_speed
from benchmarks.language.one_client import one_client
from benchmarks.language.precision import precision
from benchmarks.language.private_classifier import private_classifier
from benchmarks.language.prompted import prompted
from benchmarks.language.robust_lora import robust_lora
from benchmarks.language.token_records import token_records

PARTS = {
    "one_client": one_client,
    "four_clients": four_clients,
    "attacked": attacked,
    "precision": precision,
    "prompted": prompted,
    "lora_speed": lora_speed,
    "robust_lora": robust_lora,
    "dpo_cluster": dpo_cluster,
    "token_records": token_records,
    "private_classifier": private_classifier,
}

if __name__ == "__main__":
    run_benchmark(
        "language",
        ("torch", "transformers", "peft"),
        PARTS,
        ("robust_lora", "token_records", "private_classifier"),
        seeds=3,
    )
