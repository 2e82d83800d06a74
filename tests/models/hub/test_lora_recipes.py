"""Each recipe of examples/federated_lora.py equals a plain loop with transformers and peft."""

import copy
import runpy

import pytest
import torch
from language_models import TEMPLATE, word_tokenizer
from paths import ROOT
from torch.nn.functional import cross_entropy, logsigmoid

import fedgen
from fedgen.federation import Federation

peft = pytest.importorskip("peft", reason='pip install ".[hub]" runs this test')

import transformers  # noqa: E402

pytestmark = pytest.mark.needs("hub")

ROUNDS, EPOCHS, LR = 2, 2, 0.5


@pytest.fixture(scope="module")
def example():
    return runpy.run_path(str(ROOT / "examples/federated_lora.py"))


@pytest.fixture(scope="module")
def model_folder(tmp_path_factory, example):
    """A tiny Llama whose tokenizer knows the words in which the clients differ."""
    folder = tmp_path_factory.mktemp("llama")
    tokenizer = word_tokenizer(TEMPLATE)
    offices = example["OFFICES"]
    tokenizer.add_tokens([*offices, *(item for items in offices.values() for item in items), "broken", "unsafe", "not"])
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    config = transformers.LlamaConfig(vocab_size=len(tokenizer), initializer_range=0.3, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)


@pytest.fixture
def experiment_of(example, model_folder, tmp_path, monkeypatch):
    """The example's experiment with whole batches and SGD, whose results do not depend on the order of samples."""
    monkeypatch.chdir(tmp_path)

    def make(recipe):
        return example["experiment_of"](recipe, model_folder).replace(
            training={"batch_size": 64, "epochs": EPOCHS, "optimizer": {"name": "sgd", "lr": LR}},
            federation={"rounds": ROUNDS},
            runtime={"backend": "serial"},
            tracking={"report": False},
        )

    return make


def initial_model(experiment):
    (model,) = (held.value for held in experiment.objects if held.reference == experiment.model.name)
    return copy.deepcopy(model)


def chat_batches(experiment):
    federation = Federation(experiment)
    return [(federation.dataset.x[shard], federation.dataset.y[shard]) for shard in federation.shards]


def language_loss(model, x, y):
    return cross_entropy(model(input_ids=x).logits.flatten(0, 1), y.flatten())


def train(model, batch, loss_of=language_loss):
    optimizer = torch.optim.SGD([weight for weight in model.parameters() if weight.requires_grad], lr=LR)
    for _ in range(EPOCHS):
        optimizer.zero_grad()
        loss_of(model, *batch).backward()
        optimizer.step()
    return model


def average(states, batches):
    sizes = [len(x) for x, _ in batches]
    return {
        name: sum(size * state[name] for size, state in zip(sizes, states, strict=True)) / sum(sizes)
        for name in states[0]
    }


def tensors_of(model, part="lora_"):
    return {name: weight.detach().clone() for name, weight in model.named_parameters() if part in name}


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, atol=1e-5, rtol=1e-4)


def test_fedsa_averages_a_and_keeps_b(experiment_of):
    experiment = experiment_of("fedsa")
    batches = chat_batches(experiment)
    models = [initial_model(experiment) for _ in batches]
    for _ in range(ROUNDS):
        shared = average([tensors_of(train(*pair), "lora_A") for pair in zip(models, batches, strict=True)], batches)
        for model in models:
            model.load_state_dict(shared, strict=False)
    result = fedgen.run(experiment)
    assert_close([tensors_of(result.model(client=client)) for client in range(3)], [*map(tensors_of, models)])
    with pytest.warns(UserWarning, match="--client"):
        fedgen.export(result.folder, "adapter", adapter=True)


@pytest.mark.release
def test_fedex_gives_the_mean_of_the_merged_models(experiment_of):
    def merged(model):
        return tensors_of(copy.deepcopy(model).merge_and_unload(), "_proj")

    experiment = experiment_of("fedex")
    batches, model = chat_batches(experiment), initial_model(experiment)
    for _ in range(ROUNDS):
        trained = [train(copy.deepcopy(model), batch) for batch in batches]
        exact = average([*map(merged, trained)], batches)
        model.load_state_dict(average([*map(tensors_of, trained)], batches), strict=False)
        for name, inexact in merged(model).items():
            layer = model.get_base_model().get_submodule(name.removesuffix(".weight"))
            layer.weight.data += exact[name] - inexact
    result = fedgen.run(experiment)
    with pytest.raises(fedgen.SettingError, match="aggregated_tensors"):
        fedgen.export(result.folder, "adapter", adapter=True)
    found = result.model()
    assert_close(merged(found), exact)
    assert not torch.allclose(
        *(each.get_base_model().model.layers[0].self_attn.v_proj.weight for each in (found, initial_model(experiment))),
        atol=1e-4,
    )


@pytest.mark.release
def test_unequal_ranks_equal_smaller_adapters_that_are_padded_with_zeros(experiment_of, model_folder):
    def train_with_rank(adapter, rank, batch):
        config = peft.LoraConfig(r=rank, lora_alpha=rank, target_modules=["q_proj", "v_proj"])  # the same scale
        model = peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(model_folder), config)
        cut = {name: weight[:rank] if "lora_A" in name else weight[:, :rank] for name, weight in adapter.items()}
        model.load_state_dict(cut, strict=False)
        padding = {"A": (0, 0, 0, 8 - rank), "B": (0, 8 - rank)}
        trained = tensors_of(train(model, batch))
        return {
            name: torch.nn.functional.pad(trained[name], padding["A" if "lora_A" in name else "B"]) for name in adapter
        }

    experiment = experiment_of("ranks")
    batches, adapter = chat_batches(experiment), tensors_of(initial_model(experiment))
    for _ in range(ROUNDS):
        adapter = average([train_with_rank(adapter, *pair) for pair in zip((2, 4, 8), batches, strict=True)], batches)
    assert_close(tensors_of(fedgen.run(experiment).model()), adapter)


def test_dpo_follows_the_formula_of_its_paper(example, experiment_of, model_folder):
    reference = transformers.AutoModelForCausalLM.from_pretrained(model_folder).requires_grad_(False)

    def log_probability(model, x, y):
        of_tokens = model(input_ids=x).logits.log_softmax(-1).gather(-1, y.clamp_min(0)[..., None])[..., 0]
        return (of_tokens * (y >= 0)).sum(1)

    def loss_of(model, x, y):
        chosen, rejected = (
            log_probability(model, x[:, answer], y[:, answer]) - log_probability(reference, x[:, answer], y[:, answer])
            for answer in (0, 1)
        )
        return -logsigmoid(0.1 * (chosen - rejected)).mean()

    tokenizer = transformers.AutoTokenizer.from_pretrained(model_folder)
    records = [example["records_of"](office, ["broken", "blocked"]) for office in example["OFFICES"]]
    batches = [example["preference_pairs"](each, tokenizer).tensors for each in records]
    x, y = batches[0]
    assert tokenizer.convert_ids_to_tokens(y[0, 0][y[0, 0] >= 0])[-3:] == ["water", "<unk>", "<turn>"]
    assert torch.equal(x[0, 0, 1:][y[0, 0, :-1] >= 0], y[0, 0, :-1][y[0, 0, :-1] >= 0])
    experiment = experiment_of("dpo")
    model = initial_model(experiment)
    for _ in range(ROUNDS):
        trained = [tensors_of(train(copy.deepcopy(model), batch, loss_of)) for batch in batches]
        model.load_state_dict(average(trained, batches), strict=False)
    result = fedgen.run(experiment)
    assert_close(tensors_of(result.model()), tensors_of(model))
    assert result.metrics["loss"] < result.initial_metrics["loss"] == pytest.approx(0.6931, abs=1e-4)
