"""Four variants of federated LoRA on a model of peft: FedSA-LoRA, FedEx-LoRA, unequal ranks and DPO.

    python federated_lora.py fedsa|fedex|ranks|dpo [MODEL]

It needs the extra `hub`. MODEL is a chat model on the Hub or in a folder, by default SmolLM2-135M-Instruct.
Each of three clients teaches it to pass the complaints about one subject on to the right office.
"""

import json
import sys
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from peft.tuners.lora import LoraLayer
from torch.nn.functional import cross_entropy, logsigmoid
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import TensorDataset
from transformers import AutoModelForCausalLM, AutoTokenizer

import fedgen

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
OFFICES = {"water": ["tap", "pipe", "drain"], "roads": ["bridge", "tunnel", "crossing"], "parks": ["bench", "swing"]}

FEDSA = {"local_tensors": ["*lora_B*"]}
"""FedSA-LoRA (Guo et al., arXiv 2410.01463): only the matrices A are averaged, and each client keeps its B."""

FEDEX = {"aggregated_tensors": ["*base_layer.weight"]}
"""The frozen matrices that `add_residual` changes, which the server must send to the clients."""


@torch.no_grad()
def add_residual(model, replies, context):
    """FedEx-LoRA (Singhal et al., arXiv 2410.09432): add mean(B A) - mean(B) mean(A) to each frozen matrix."""
    shares = [reply.samples / sum(each.samples for each in replies) for reply in replies]
    for name, layer in model.named_modules():
        if isinstance(layer, LoraLayer):
            products = [reply.model.get_submodule(name).get_delta_weight("default") for reply in replies]
            mean = sum(map(torch.mul, products, shares, strict=True))
            layer.base_layer.weight += mean - layer.get_delta_weight("default")


def fit_with_own_rank(model, loader, context, ranks=(2, 4, 8)):
    """Train only the client's first ranks. The others are set to zero in A and B, and so get no gradient."""
    rank, optimizer = ranks[context.client], context.optimizer(model)
    for layer in (each for each in model.modules() if isinstance(each, LoraLayer)):
        layer.lora_A["default"].weight.data[rank:] = layer.lora_B["default"].weight.data[:, rank:] = 0
    for x, y in (batch for _ in range(context.epochs) for batch in loader):
        optimizer.zero_grad()
        cross_entropy(model(x).mT, y).backward()
        optimizer.step()


def dpo_loss(model, batch, beta=0.1):
    """DPO (Rafailov et al., arXiv 2305.18290) for `preference_pairs`. Its reference is the model without adapters."""
    x, y = (each.flatten(0, 1) for each in batch)
    with torch.no_grad(), model.disable_adapter():
        reference = cross_entropy(model(input_ids=x).logits.mT, y, reduction="none")
    policy = cross_entropy(model(input_ids=x).logits.mT, y, reduction="none")
    chosen, rejected = (reference - policy).sum(1).view(-1, 2).T
    return {"loss": -logsigmoid(beta * (chosen - rejected)).mean(), "margin": (chosen - rejected).mean()}


def records_of(office, faults):
    prompts = [f"The {item} is {fault}." for item in OFFICES[office] for fault in faults]
    return [{"prompt": prompt, "completion": f"Please call the {office} office."} for prompt in prompts]


def preference_pairs(records, tokenizer):
    """Return tokens x[s, 2, t] and the next tokens y[s, 2, t] of each record's answer, and of a rejected answer."""
    inputs, targets = [], []
    for record in records:
        question = {"role": "user", "content": record["prompt"]}
        start = len(tokenizer.apply_chat_template([question], add_generation_prompt=True)["input_ids"])
        for answer in (record["completion"], "That is not our problem."):
            tokens = tokenizer.apply_chat_template([question, {"role": "assistant", "content": answer}])["input_ids"]
            inputs.append(torch.tensor(tokens[:-1]))
            targets.append(torch.tensor([-100] * (start - 1) + tokens[start:]))
    x, y = pad_sequence(inputs, batch_first=True), pad_sequence(targets, batch_first=True, padding_value=-100)
    return TensorDataset(x.unflatten(0, (-1, 2)), y.unflatten(0, (-1, 2)))


def write_records(name, records):
    path = Path("complaints", f"{name}.jsonl").resolve()
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(f"{json.dumps(record)}\n" for record in records))
    return str(path)


def experiment_of(recipe, model_name=MODEL):
    torch.manual_seed(0)
    base = AutoModelForCausalLM.from_pretrained(model_name, dtype=torch.float32)
    model = get_peft_model(base, LoraConfig(r=8, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM"))
    train = {office: records_of(office, ["broken", "blocked"]) for office in OFFICES}
    test = [record for office in OFFICES for record in records_of(office, ["unsafe"])]
    if recipe == "dpo":
        tokenizer = AutoTokenizer.from_pretrained(model_name)
        clients = {office: preference_pairs(records, tokenizer) for office, records in train.items()}
        dataset = {"train": clients, "test": preference_pairs(test, tokenizer)}
    else:
        files = {office: write_records(office, records) for office, records in train.items()}
        dataset = {"name": "chat", "train": files, "test": write_records("test", test)}
    changes = {
        "fedsa": {"model": FEDSA, "data": {"client_test": 0.25}},
        "fedex": {"model": FEDEX, "training": {"server": add_residual}},
        "ranks": {"training": {"fit": fit_with_own_rank}},
        "dpo": {"training": {"compute_loss": dpo_loss}},
    }
    experiment = fedgen.Experiment(
        experiment={"name": recipe},
        data={"dataset": dataset, "validation": 0.0},
        model={"name": model},
        training={"batch_size": 2},
        federation={"rounds": 2},
    )
    return experiment.replace(**changes[recipe])


if __name__ == "__main__":
    if sys.argv[1:2] not in (["fedsa"], ["fedex"], ["ranks"], ["dpo"]):
        sys.exit(__doc__)
    result = fedgen.run(experiment_of(*sys.argv[1:]))
    loss = result.metrics.get("personalised_loss", result.metrics["loss"])
    print(f"test loss {result.initial_metrics['loss']:.3f} before, and {loss:.3f} after")
