"""A name, an object of transformers or peft, and a function that loads one have the same defaults and results."""

import copy
import tomllib
from functools import cache, partial

import pytest
import torch
from language_models import CHAT, CORPUS, TEXTS, WORDS, save_language_models, word_tokenizer
from messages import missing
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset
from torch.utils.flop_counter import FlopCounterMode

import fedgen
from fedgen import Experiment
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.federation.notes.step_memory import memory_plan
from fedgen.models.hub.pretrained import auto_class_of
from fedgen.models.lora import Lora

peft = pytest.importorskip("peft", reason='pip install ".[hub]" runs this test')

import transformers  # noqa: E402

pytestmark = pytest.mark.needs("hub")

TOKENS = torch.randint(9, 21, (10, 6), generator=torch.Generator().manual_seed(0))
IMAGES = torch.rand(10, 3, 8, 8, generator=torch.Generator().manual_seed(0))
LABELS = torch.tensor([0, 1, 1, 1, 1, 1, 0, 1, 1, 1])


def split(*tensors):
    return {
        "train": TensorDataset(*(each[:6] for each in tensors)),
        "test": TensorDataset(*(each[6:] for each in tensors)),
    }


DATA = {
    "chat": ("llama", CHAT),
    "corpus": ("gpt_with_dropout", CORPUS),
    "tokenised": ("bert_with_dropout", TEXTS),
    "tokens": ("bert_with_dropout", split(TOKENS, LABELS)),
    "tags": ("tagger", split(TOKENS, TOKENS % 2)),
    "images": ("vit", split(IMAGES, LABELS)),
}
"""The model and the data set of each case."""

TARGETS = r".*\.(q_proj|c_attn|query)"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = save_language_models(tmp_path_factory.mktemp("models"))
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes["initializer_range"] = 0.3
    words = {"vocab_size": 21, "pad_token_id": 0, "eos_token_id": 1, "bos_token_id": 1}
    models = {
        "gpt_with_dropout": transformers.GPT2LMHeadModel(
            transformers.GPT2Config(n_embd=8, n_layer=1, n_head=2, **words)
        ),
        "bert_with_dropout": transformers.BertForSequenceClassification(transformers.BertConfig(**sizes, **words)),
        "swapped": transformers.BertForSequenceClassification(
            transformers.BertConfig(**sizes, **words, id2label={0: "y", 1: "x"})
        ),
        "tagger": transformers.BertForTokenClassification(transformers.BertConfig(**sizes, **words)),
        "vit": transformers.ViTForImageClassification(transformers.ViTConfig(**sizes, image_size=8, patch_size=4)),
    }
    for name, model in models.items():
        model.save_pretrained(folder / name)
        word_tokenizer(pairs=name != "gpt_with_dropout").save_pretrained(folder / name)
    processor = '{"size": 8, "image_mean": [0.5, 0.4, 0.3], "image_std": [0.2, 0.2, 0.2]}'
    (folder / "vit" / "preprocessor_config.json").write_text(processor)
    return folder


def load(path):
    architecture = transformers.AutoConfig.from_pretrained(path).architectures[0]
    return getattr(transformers, architecture).from_pretrained(path)


def with_peft(path):
    torch.manual_seed(0)
    model = load(path)
    head = [] if model.can_generate() else ["classifier"]
    is_transposed = isinstance(model, transformers.GPT2LMHeadModel)
    config = peft.LoraConfig(
        r=4, lora_alpha=8, target_modules=TARGETS, modules_to_save=head, fan_in_fan_out=is_transposed
    )
    return peft.get_peft_model(model, config)


def model_section(form, path):
    if form == "peft":
        return {"name": with_peft(path)}
    name = {"name": path, "object": load(path), "function": partial(load, path)}[form]
    return {"name": name, "trained": {"name": "lora", "target_modules": TARGETS}}


def loss_of(model, x, y):
    """The built-in loss, through the interface of transformers."""
    if x.is_floating_point():
        return cross_entropy(model(pixel_values=x).logits, y)
    mask = torch.ones_like(x) if model.can_generate() else x != model.config.pad_token_id
    return cross_entropy(model(input_ids=x, attention_mask=mask).logits.flatten(0, -2), y.flatten())


def compute_loss(model, batch):
    return loss_of(model, *batch)


def fit(model, loader, context):
    optimizer = context.optimizer(model)
    for x, y in loader:
        optimizer.zero_grad()
        loss_of(model, x, y).backward()
        optimizer.step()


def evaluate(model, loader, context):
    [(x, y)] = loader
    return {"loss": loss_of(model, x, y)}


CODE = {
    "built_in": {},
    "compute_loss": {"compute_loss": compute_loss},
    "fit": {"fit": fit},
    "evaluate": {"evaluate": evaluate},
    "all": {"compute_loss": compute_loss, "fit": fit, "evaluate": evaluate},
}


def experiment_of(folder, form, data="chat", code="built_in", **model):
    name, dataset = DATA[data]
    if data == "tags" and "compute_loss" not in CODE[code]:
        model = {"loss": "token_cross_entropy", "metrics": [], **model}
    return Experiment(
        data={"dataset": dataset, "clients": 2, "partition": "iid", "validation": 0.0},
        model=model_section(form, str(folder / name)) | model,
        training={"batch_size": 64, **CODE[code]},
        federation={"rounds": 2},
        runtime={"backend": "serial", "data_dir": str(folder)},
        tracking={"report": False},
    )


@cache
def result_of(folder, form, data, code):
    return fedgen.run(experiment_of(folder, form, data, code), folder / f"run-{form}-{data}-{code}")


def resolved(result):
    return tomllib.loads((result.folder / "resolved.toml").read_text())


@pytest.mark.ci
@pytest.mark.release(unless=["compute_loss-corpus-function", "fit-tokenised-peft"])
@pytest.mark.parametrize("form", ["object", "function", "peft"])
@pytest.mark.parametrize("data", DATA)
@pytest.mark.parametrize("code", CODE)
def test_every_form_of_a_model_trains_like_its_name(folder, form, data, code):
    by_name, result = (result_of(folder, each, data, code) for each in ("name", form))
    assert resolved(result)["training"]["optimizer"] == resolved(by_name)["training"]["optimizer"]
    assert resolved(result)["training"]["optimizer"]["lr"] == 3e-3
    assert result.initial_metrics["loss"] == pytest.approx(by_name.initial_metrics["loss"], abs=1e-5)
    assert result.metrics["loss"] != pytest.approx(result.initial_metrics["loss"], abs=1e-5)
    assert result.saved_metrics["loss"] == pytest.approx(result.metrics["loss"], abs=1e-5)
    if form != "peft":  # whose adapters have other initial weights
        assert result.metrics["loss"] == pytest.approx(by_name.metrics["loss"], abs=1e-5)
    assert [*map(str, result.warnings)] == [*map(str, by_name.warnings)]


@pytest.mark.parametrize("code", ["compute_loss", "fit", "evaluate"])
def test_custom_code_with_the_built_in_loss_gives_its_result(folder, code):
    built_in, custom = (result_of(folder, "name", "chat", each) for each in ("built_in", code))
    assert custom.metrics["loss"] == pytest.approx(built_in.metrics["loss"], abs=1e-5)


def generate(model, loader, context):
    x, _ = next(iter(loader))
    assert model.config.model_type == "llama"
    answer = model.generate(input_ids=x[:1, :3], max_new_tokens=2, min_new_tokens=2, do_sample=False)
    return {"token": answer[0, -1]}


@pytest.mark.release(unless=["name-built_in-bfloat16"])
@pytest.mark.parametrize(
    ("form", "code", "frozen_dtype"),
    [("name", "built_in", "bfloat16"), ("name", "compute_loss", "float32"), ("peft", "built_in", "bfloat16")],
)
def test_a_test_loop_can_generate(folder, tmp_path, form, code, frozen_dtype):
    experiment = experiment_of(folder, form, code=code, frozen_dtype=frozen_dtype)
    result = fedgen.run(experiment.replace(training={"evaluate": generate}, federation={"rounds": 1}), tmp_path)
    data = Federation(experiment).dataset
    assert result.metrics["token"] == generate(result.model(), [(data.test_x, None)], None)["token"]


def base_loss(model, loader, context):
    [(x, y)] = loader
    with model.disable_adapter():
        return {"loss": cross_entropy(model(x).flatten(0, 1), y.flatten())}


def test_a_test_loop_gets_logits_and_can_disable_an_adapter(folder, tmp_path):
    result = fedgen.run(experiment_of(folder, "peft").replace(training={"evaluate": base_loss}), tmp_path)
    assert result.metrics["loss"] == pytest.approx(
        result_of(folder, "name", "chat", "built_in").initial_metrics["loss"]
    )


def personal_fit(model, loader, context):
    assert type(context.global_model).__name__ == type(model).__name__ == "LlamaForCausalLM"
    context.personal_model = context.personal_model or copy.deepcopy(model)
    fit(context.personal_model, loader, context)
    fit(model, loader, context)


def test_beside_a_custom_loss_a_loop_gets_the_model_of_transformers(folder, tmp_path):
    result = fedgen.run(experiment_of(folder, "name", code="all").replace(training={"fit": personal_fit}), tmp_path)
    own, common = result.model(client=0), result.model()
    assert isinstance(own, transformers.LlamaForCausalLM)
    assert not torch.equal(own(TOKENS).logits, common(TOKENS).logits)


def shift_norm(model, loader, context):
    """Train, and add the client's number plus one to a frozen weight."""
    fit(model, loader, context)
    (weight,) = (weight for name, weight in model.named_parameters() if name.endswith("model.norm.weight"))
    weight.data += context.client + 1


def final_norm(module):
    (weight,) = (weight for name, weight in module.state_dict().items() if name.endswith("model.norm.weight"))
    return weight.unique().tolist()


@pytest.mark.ci
@pytest.mark.release(unless=["aggregated_tensors-fit-function", "local_tensors-all-peft"])
@pytest.mark.parametrize("form", ["name", "object", "function", "peft"])
@pytest.mark.parametrize("code", ["fit", "all"])
@pytest.mark.parametrize("key", ["aggregated_tensors", "local_tensors"])
def test_a_frozen_weight_can_be_aggregated_or_local(folder, tmp_path, form, code, key):
    pattern = "*model.norm.weight" if form == "peft" else "model.norm.weight"
    experiment = experiment_of(folder, form, code=code, **{key: [pattern]}).replace(training={"fit": shift_norm})
    result = fedgen.run(experiment, tmp_path)
    if key == "aggregated_tensors":
        assert final_norm(result.model()) == [1 + 2 * 1.5]
    else:
        assert [final_norm(result.model(client=client)) for client in (None, 0, 1)] == [[1], [3], [5]]


@pytest.mark.release
@pytest.mark.parametrize("code", ["built_in", "compute_loss"])
def test_local_adapters_of_a_name_equal_those_of_an_object(folder, tmp_path, code):
    forms = ("name", "object")
    runs = [
        fedgen.run(experiment_of(folder, form, code=code, local_tensors=["*.b"]), tmp_path / form) for form in forms
    ]
    by_name, as_object = ([run.model(client=client)(input_ids=TOKENS).logits for client in (0, 1)] for run in runs)
    torch.testing.assert_close(by_name, as_object)
    assert not torch.allclose(*by_name)


@pytest.mark.ci
@pytest.mark.release(unless=["peft-images-built_in"])
@pytest.mark.parametrize(
    ("form", "data", "code"),
    [
        ("name", "chat", "compute_loss"),
        ("name", "tokens", "compute_loss"),
        ("peft", "chat", "all"),
        ("object", "tokenised", "built_in"),
        ("peft", "images", "built_in"),
    ],
)
def test_the_adapter_loads_in_peft(folder, tmp_path, form, data, code):
    result = result_of(folder, form, data, code)
    fedgen.export(result.folder, tmp_path / "adapter", adapter=True)
    loaded = peft.PeftModel.from_pretrained(load(str(folder / DATA[data][0])), tmp_path / "adapter")
    inputs = {"pixel_values": IMAGES} if data == "images" else {"input_ids": TOKENS}
    torch.testing.assert_close(loaded(**inputs).logits, result.model()(**inputs).logits)


@pytest.mark.ci
@pytest.mark.release(unless=["peft-built_in"])
@pytest.mark.parametrize(("form", "code"), [("name", "compute_loss"), ("peft", "built_in")])
def test_a_classifier_predicts_and_loads_in_transformers(folder, tmp_path, form, code):
    result = result_of(folder, form, "tokenised", code)
    fedgen.export(result.folder, tmp_path / "merged")
    inputs = transformers.AutoTokenizer.from_pretrained(tmp_path / "merged")(["w1 w2"], return_tensors="pt")
    expected = load(str(tmp_path / "merged"))(**inputs).logits.softmax(1).detach().numpy()
    assert result.predict(["w1 w2"]).probabilities == pytest.approx(expected, abs=1e-5)


def with_swapped_classes(folder, form, code):
    """The head has the classes of the data in the opposite order."""
    return experiment_of(folder, form, "tokenised", code, **model_section(form, str(folder / "swapped")))


@pytest.mark.release(unless=["object-built_in"])
@pytest.mark.parametrize(("form", "code"), [("name", "compute_loss"), ("object", "built_in"), ("name", "evaluate")])
def test_the_outputs_of_a_trained_head_are_matched_to_the_classes_by_name(folder, tmp_path, form, code):
    experiment = with_swapped_classes(folder, form, code)
    data = fedgen.load_data(experiment)
    expected = loss_of(load(str(folder / "swapped")), data.test_x, 1 - data.test_y).item()
    assert fedgen.run(experiment, tmp_path).initial_metrics["loss"] == pytest.approx(expected, abs=1e-5)


def test_labels_that_a_loop_passes_to_the_model_are_matched_too(folder):
    module = Federation(with_swapped_classes(folder, "name", "fit")).learner.model.module.eval()
    outputs = module(input_ids=TOKENS, labels=LABELS)
    torch.testing.assert_close(outputs.loss, cross_entropy(module(TOKENS), LABELS))
    torch.testing.assert_close(outputs[1], module(TOKENS))


@pytest.mark.parametrize(("name", "warns"), [("swapped", True), ("sentiment", False)])
def test_a_custom_loss_is_warned_if_an_object_has_its_classes_in_another_order(folder, name, warns):
    model = model_section("object", str(folder / name))
    federation = Federation(experiment_of(folder, "object", "tokenised", "compute_loss", **model))
    assert any("logits[:, [1, 0]]" in note for note in notes(federation)) == warns


def test_the_memory_of_a_step_with_a_custom_loss_is_planned(folder):
    plan = memory_plan(Federation(experiment_of(folder, "name", code="compute_loss")))
    assert plan.step_bytes > plan.evaluation_bytes > 0


@pytest.mark.release
def test_an_object_with_a_custom_loss_generates_like_its_name(folder):
    by_name, as_object = (result_of(folder, form, "chat", "compute_loss") for form in ("name", "object"))
    texts = by_name.predict(WORDS).texts
    assert any(texts)
    assert as_object.predict(WORDS).texts == texts


def test_a_test_loop_gets_no_warning_about_default_metrics(folder):
    assert not any("model.metrics" in each for each in result_of(folder, "name", "chat", "evaluate").warnings)


class Logits(transformers.BertForSequenceClassification):
    def forward(self, x):
        return super().forward(x).logits


def test_a_subclass_with_its_own_forward_is_called_unchanged(folder):
    experiment = experiment_of(folder, "object", "tokens", name=Logits.from_pretrained(folder / "sentiment"))
    assert isinstance(Federation(experiment).learner.model.module, Logits)


@pytest.mark.parametrize("holds_encoder", [False, True])
def test_peft_around_a_custom_module_is_called_unchanged_and_exports(folder, tmp_path, holds_encoder):
    path = str(folder / "bert_with_dropout")
    base = WithEncoder(path, is_frozen=True) if holds_encoder else plain_module(path)
    model = peft.get_peft_model(base, peft.LoraConfig(target_modules=["head" if holds_encoder else "3"]))
    result = fedgen.run(experiment_of(folder, "peft", "tokens", name=model), tmp_path / "run")
    assert resolved(result)["training"]["optimizer"]["name"] == ("adam" if holds_encoder else "sgd")
    fedgen.export(result.folder, tmp_path / "adapter", adapter=True)
    loaded = peft.PeftModel.from_pretrained(model.unload(), tmp_path / "adapter")
    torch.testing.assert_close(loaded(TOKENS), result.model()(TOKENS))


@pytest.mark.parametrize(
    ("config", "model", "loader"),
    [
        ("DeiTConfig", "DeiTForImageClassificationWithTeacher", "AutoModelForImageClassification"),
        ("BertConfig", "BertForMaskedLM", "AutoModelForMaskedLM"),
        ("GPT2Config", "GPT2Model", "AutoModel"),
        ("GPT2Config", "GPT2LMHeadModel", "AutoModelForCausalLM"),
    ],
)
def test_a_saved_class_is_loaded_by_its_auto_class(config, model, loader):
    assert auto_class_of(getattr(transformers, config), model) == loader


@pytest.mark.parametrize("settings", [{"stride": 2, "padding": 1, "padding_mode": "reflect"}, {"groups": 2}])
def test_an_adapter_beside_a_convolution_equals_the_merged_one(settings, monkeypatch):
    def outputs_and_gradients(is_merged):
        if is_merged:  # torch's own forward pass reads the kernel with the adapter added
            monkeypatch.setattr("fedgen.models.lora._conv2d", nn.Conv2d.forward)
        torch.manual_seed(0)
        module = nn.Sequential(nn.Conv2d(3, 4, 1), nn.Conv2d(4, 6, 3, **settings), nn.Flatten(), nn.LazyLinear(2))
        module(IMAGES)
        Lora(grouped=True).attach(module, is_hugging_face=True)
        trained = [nn.init.normal_(weight) for weight in module.parameters() if weight.requires_grad]
        with FlopCounterMode(display=False) as counter:
            outputs = module(IMAGES)
        return counter.get_flop_counts()["Global"], (outputs, torch.autograd.grad(outputs.sum(), trained))

    (operations, beside), (merged_operations, merged) = map(outputs_and_gradients, (False, True))
    torch.testing.assert_close(beside, merged, rtol=1e-4, atol=1e-2)
    assert operations[torch.ops.aten.convolution] > merged_operations[torch.ops.aten.convolution]


def test_an_encoder_gets_a_head_for_the_labels_of_custom_samples(folder):
    experiment = experiment_of(folder, "name", "tokens", "compute_loss", name=str(folder / "masked"))
    module = Federation(experiment.replace(data={"label": lambda sample: sample[1]})).learner.model.module
    assert module(input_ids=TOKENS).logits.shape == (10, 2)


def test_normalised_images_are_refused_for_an_object_with_a_processor(folder):
    experiment = experiment_of(folder, "object", "images").replace(data={"dataset": split(4 * IMAGES - 2, LABELS)})
    with pytest.raises(SettingError) as error:
        Federation(experiment)
    assert not missing(str(error.value), "model.name", "transforms.Normalize")


class WithEncoder(nn.Module):
    def __init__(self, path, is_frozen):
        super().__init__()
        self.encoder = load(path).base_model.requires_grad_(not is_frozen)
        self.head = nn.Linear(8, 2)

    def forward(self, x):
        return self.head(self.encoder(x).pooler_output)


def plain_module(path):
    return nn.Sequential(nn.Embedding(21, 2), transformers.activations.GELUActivation(), nn.Flatten(), nn.Linear(12, 2))


@pytest.mark.release(
    unless=[
        "make2-training2-expected2",
        "plain_module-training4-expected4",
        "with_peft-training6-expected6",
        "with_peft-training9-expected9",
    ]
)
@pytest.mark.parametrize(
    ("make", "training", "expected"),
    [
        (load, {}, ("adam", 5e-5)),
        (with_peft, {}, ("adam", 3e-3)),
        (partial(WithEncoder, is_frozen=False), {}, ("adam", 5e-5)),
        (partial(WithEncoder, is_frozen=True), {}, ("adam", 3e-3)),
        (plain_module, {}, ("sgd", 0.1)),
        (with_peft, {"optimizer": {"lr": 0.1}}, ("adam", 0.1)),
        (with_peft, {"optimizer": {"name": "sgd", "lr": 0.1}}, ("sgd", 0.1)),
        (with_peft, {"optimizer": "adam"}, ("adam", 1e-3)),
        (with_peft, {"method": "scaffold"}, ("sgd", 0.1)),
        (with_peft, {"method": "fednova"}, ("sgd", 0.1)),
        (with_peft, {"method": "spsa"}, ("sgd", "auto")),
    ],
)
def test_the_default_optimiser_follows_what_a_function_loads(folder, make, training, expected):
    model = {"name": partial(make, str(folder / "bert_with_dropout")), "trained": "all"}
    experiment = experiment_of(folder, "object", "tokens", **model).replace(training=training)
    optimizer = Federation(experiment).experiment.training.optimizer
    assert (optimizer.name, optimizer.params["lr"]) == expected
