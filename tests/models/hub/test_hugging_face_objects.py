"""Models of transformers and peft that the user's own code makes: shared weights, quantisation, chat and export."""

from functools import partial

import pytest
import torch
from language_models import CHAT, finetuning, save_language_models
from messages import missing
from torch import nn
from torch.testing._internal.two_tensor import TwoTensor

import fedgen
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes

peft = pytest.importorskip("peft", reason='pip install ".[quantisation]" runs this test')
pytest.importorskip("bitsandbytes", reason='pip install ".[quantisation]" runs this test')

import transformers  # noqa: E402
from peft_models import TOKENS, compute_loss, load_base, load_with_lora, with_own_loss  # noqa: E402

pytestmark = [pytest.mark.needs("hub"), pytest.mark.filterwarnings("ignore:MatMul8bitLt")]

TEST_BATCH = {"ids": TOKENS[8:]}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return save_language_models(tmp_path_factory.mktemp("models"))


@pytest.fixture(autouse=True)
def seeded_adapters():
    torch.manual_seed(0)


def counted(folder, log, kind="float32"):
    with open(log, "a") as file:
        file.write("x")
    return load_with_lora(folder, kind)


def slow(*values, id):
    return pytest.param(*values, id=id, marks=pytest.mark.release)


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "tables"),
    [
        pytest.param("4-bit", {"federation": {"rounds": 3}}, id="4-bit"),
        slow(
            "float32",
            {"federation": {"mode": "gossip"}, "data": {"clients": 4}, "gossip": {"topology": "ring"}},
            id="gossip",
        ),
        slow("8-bit", {"aggregation": {"rule": "median"}, "model": {"save_trained_only": True}}, id="8-bit"),
        slow("bfloat16", {"training": {"method": "spsa"}}, id="spsa"),
    ],
)
def test_a_model_is_loaded_at_most_twice(folder, tmp_path, kind, tables):
    make = partial(counted, str(folder / "llama"), str(log := tmp_path / "loads"), kind)
    result = fedgen.run(with_own_loss({"name": make}, **tables), tmp_path / "run")
    assert result.saved_metrics
    assert len(log.read_text()) <= 2


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["4-bit", "8-bit"])
def test_copies_share_quantised_weights_and_keep_their_scales(folder, kind):
    given = load_with_lora(folder / "llama", kind).eval()
    expected = compute_loss(given, TEST_BATCH)  # this pass moves the scales of 8-bit weights
    model = Federation(with_own_loss({"name": given})).learner.model
    copies = [model.fresh().eval(), model.replace(changes_only_weights=False).fresh().eval(), model.module.eval()]
    assert all(torch.equal(compute_loss(module, TEST_BATCH), expected) for module in [*copies, given])
    places = [[weight.data_ptr() for weight in each.parameters() if not weight.requires_grad] for each in copies]
    assert places[0] == places[1] == places[2]


@pytest.mark.release
@pytest.mark.parametrize("kind", ["4-bit", slow("8-bit", id="8-bit"), slow("bfloat16", id="bfloat16")])
def test_a_result_opens_and_exports_as_an_adapter(folder, tmp_path, kind):
    result = fedgen.run(with_own_loss({"name": load_with_lora(folder / "llama", kind)}), tmp_path / "run")
    fedgen.export(result.folder, tmp_path / "adapter", adapter=True)
    exported = peft.PeftModel.from_pretrained(load_base(folder / "llama", kind), tmp_path / "adapter")
    untrained = compute_loss(load_base(folder / "llama", kind), TEST_BATCH).item()
    assert abs(result.metrics["loss"] - untrained) > 1e-3
    for module in (result.model(), exported):
        assert compute_loss(module, TEST_BATCH).item() == pytest.approx(result.metrics["loss"], abs=1e-5)


@pytest.mark.release
def test_codes_that_read_as_nan_open_and_export(folder, tmp_path):
    base = load_base(folder / "llama", "4-bit-in-bfloat16")
    base.model.layers[0].mlp.up_proj.weight.data.view(torch.uint8)[0] = 255
    base.save_pretrained(tmp_path / "base")
    model = load_with_lora(tmp_path / "base")
    result = fedgen.run(with_own_loss({"name": model}), tmp_path / "run")
    assert compute_loss(result.model(), TEST_BATCH).item() == pytest.approx(result.metrics["loss"], abs=1e-5)
    assert (fedgen.export(result.folder, tmp_path / "adapter", adapter=True) / "adapter_config.json").exists()


@pytest.mark.ci
def test_an_adapter_that_transformers_has_added_is_exported(folder, tmp_path):
    model = load_base(folder / "llama", "4-bit")
    model.add_adapter(peft.LoraConfig(r=4, target_modules=["q_proj", "v_proj"]), "own")
    result = fedgen.run(with_own_loss({"name": model}), tmp_path / "run")
    fedgen.export(result.folder, tmp_path / "adapter", adapter=True)
    exported = peft.PeftModel.from_pretrained(load_base(folder / "llama", "4-bit"), tmp_path / "adapter")
    assert abs(result.metrics["loss"] - compute_loss(model, TEST_BATCH).item()) > 1e-3
    assert compute_loss(exported, TEST_BATCH).item() == pytest.approx(result.metrics["loss"], abs=1e-5)


@pytest.mark.release
def test_an_adapter_that_lacks_trained_weights_is_not_exported(folder, tmp_path):
    model = load_with_lora(folder / "llama")
    model.get_base_model().model.norm.requires_grad_()
    result = fedgen.run(with_own_loss({"name": model}), tmp_path / "run")
    with pytest.raises(SettingError, match=r"norm\.weight"):
        fedgen.export(result.folder, tmp_path / "adapter", adapter=True)


@pytest.mark.release
def test_lora_on_a_bfloat16_object_exports_as_an_adapter(folder, tmp_path):
    model = {"name": load_base(folder / "llama", "bfloat16"), "trained": "lora"}
    result = fedgen.run(with_own_loss(model), tmp_path / "run")
    fedgen.export(result.folder, tmp_path / "adapter", adapter=True)
    exported = peft.PeftModel.from_pretrained(load_base(folder / "llama"), tmp_path / "adapter")
    assert compute_loss(exported, TEST_BATCH).item() == pytest.approx(result.metrics["loss"], rel=0.02)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["4-bit", slow("float32", id="float32"), slow("bfloat16", id="bfloat16")])
def test_a_peft_object_trains_on_chat(folder, tmp_path, kind):
    given = load_with_lora(folder / "llama", kind)
    experiment = finetuning(folder, "llama").replace(model={"name": given, "metrics": ["exact_match"]})
    experiment = experiment.replace(training={"optimizer": {"name": "adam", "lr": 0.01}})
    result = fedgen.run(experiment, tmp_path / "run")
    assert result.saved_metrics["loss"] == pytest.approx(result.metrics["loss"])
    assert result.metrics["loss"] < result.records[0].metrics["train_loss"]
    assert type(result.model()) is type(given)
    assert len(result.predict(["w1 w2"]).texts) == 1
    assert (fedgen.export(result.folder, tmp_path / "adapter", adapter=True) / "tokenizer.json").exists()
    if kind == "4-bit":
        with pytest.raises(SettingError, match="--adapter"):
            fedgen.export(result.folder, tmp_path / "merged")
    else:
        assert (fedgen.export(result.folder, tmp_path / "merged") / "config.json").exists()


@pytest.mark.release
def test_an_object_trains_on_chat_as_its_folder_does(folder, tmp_path):
    of_folder = finetuning(folder, "llama").replace(training={"optimizer": {"name": "sgd", "lr": 0.1}})
    data = {"dataset": {**CHAT, "tokenizer": str(folder / "llama")}}
    of_object = of_folder.replace(model={"name": partial(load_base, str(folder / "llama"))}, data=data)
    expected = fedgen.run(of_folder, tmp_path / "folder")
    assert expected.saved_metrics["loss"] == pytest.approx(expected.metrics["loss"])
    assert fedgen.run(of_object, tmp_path / "object").metrics["loss"] == pytest.approx(expected.metrics["loss"])


@pytest.mark.ci
def test_gossip_peers_start_from_one_adapter(folder):
    make = partial(load_with_lora, str(folder / "llama"))
    federation = Federation(with_own_loss({"name": make}, federation={"mode": "gossip"}))
    first, second = (federation.learner.model.initial(federation.streams, peer) for peer in range(2))
    assert torch.equal(first, second)


class WithTeacher(nn.Module):
    def __init__(self, folder):
        super().__init__()
        self.student = load_base(folder)
        self.teacher = nn.Linear(2, 2).requires_grad_(False)

    def forward(self, **inputs):
        if self.training:
            self.teacher.weight.mul_(0.5)
        outputs = self.student(**inputs)
        outputs.loss += self.teacher.weight.sum()
        return outputs


@pytest.mark.ci
def test_frozen_weights_that_training_changes_are_not_shared(folder):
    experiment = with_own_loss({"name": partial(WithTeacher, str(folder / "llama"))})
    model = Federation(experiment).learner.model
    assert "teacher.weight" in model.layout.shapes
    initial = model._build(model.seed).teacher.weight
    compute_loss(model.fresh(), TEST_BATCH)
    assert torch.equal(model.fresh().teacher.weight, initial)
    assert torch.equal(model.module.teacher.weight, initial)


def spread(folder):
    model = load_with_lora(folder)
    model.get_base_model().hf_device_map = {"model": 0, "lm_head": "cpu"}
    return model


def with_tensor_subclass(folder):
    model = load_with_lora(folder)
    head = model.get_output_embeddings()
    head.weight = nn.Parameter(TwoTensor(head.weight.data, head.weight.data), requires_grad=False)
    return model


@pytest.mark.ci
@pytest.mark.parametrize(
    ("make", "model", "facts"),
    [
        (spread, {}, ["device_map", "cpu"]),
        (with_tensor_subclass, {}, ["lm_head.weight", "TwoTensor"]),
        (partial(load_base, kind="float16"), {"trained": "lora"}, ["frozen_dtype"]),
        (partial(load_base, kind="bfloat16"), {}, [".float()", "frozen_dtype"]),
        (partial(load_base, kind="4-bit"), {"trained": "lora"}, ["get_peft_model", "model.quantisation"]),
        (load_with_lora, {"quantisation": "nf4"}, ["BitsAndBytesConfig"]),
    ],
)
def test_what_cannot_train_is_refused(folder, make, model, facts):
    for given in (partial(make, str(folder / "llama")), make(folder / "llama")):
        with pytest.raises(SettingError) as refusal:
            Federation(with_own_loss({"name": given, **model}))
        assert not missing(str(refusal.value), *facts)


@pytest.mark.ci
def test_a_note_says_that_quantised_matrices_stay_frozen(folder):
    federation = Federation(with_own_loss({"name": load_base(folder / "llama", "8-bit")}))
    assert any("quantised" in note for note in notes(federation))


def with_lora(base, **settings):
    return peft.get_peft_model(base, peft.LoraConfig(**{"r": 4, "target_modules": ["q_proj", "v_proj"], **settings}))


def export_adapter(model, tmp_path, **tables):
    result = fedgen.run(with_own_loss({"name": model}, **tables), tmp_path / "run")
    return result, fedgen.export(result.folder, tmp_path / "adapter", adapter=True)


def classification_loss(model, batch):
    return model(input_ids=batch["ids"], labels=batch["ids"][:, -1] % 2).loss


def test_a_classifier_on_a_bfloat16_checkpoint_trains_and_exports(folder, tmp_path):
    loader = transformers.AutoModelForSequenceClassification
    load = partial(loader.from_pretrained, str(folder / "llama"), dtype=torch.bfloat16, pad_token_id=0)
    model = with_lora(load(), task_type="SEQ_CLS")
    result, adapter = export_adapter(model, tmp_path, training={"compute_loss": classification_loss})
    exported = peft.PeftModel.from_pretrained(load(), adapter)
    assert not torch.equal(exported.score.weight, model.score.weight)
    assert classification_loss(exported, TEST_BATCH).item() == pytest.approx(result.metrics["loss"], rel=0.02)


@pytest.mark.release(unless=["p-tuning"])
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("kind", ["p-tuning", "pissa", "resized", "without-files"])
def test_an_exported_adapter_has_the_loss_of_its_run(folder, tmp_path, kind):
    def load():
        torch.manual_seed(1)
        base = load_base(folder / "llama")
        if kind == "resized":
            base.resize_token_embeddings(base.config.vocab_size + 2, mean_resizing=False)
        if kind == "without-files":
            base.config.name_or_path = ""
            return type(base)(base.config)
        return base

    if kind == "p-tuning":
        config = peft.PromptEncoderConfig(task_type="CAUSAL_LM", num_virtual_tokens=2, encoder_hidden_size=8)
        model = peft.get_peft_model(load(), config)
    else:
        model = with_lora(load(), init_lora_weights="pissa" if kind == "pissa" else True)
    result, adapter = export_adapter(model, tmp_path)
    assert "unchecked" not in (adapter / "README.md").read_text()
    exported = peft.PeftModel.from_pretrained(load(), adapter)
    assert compute_loss(exported, TEST_BATCH).item() == pytest.approx(result.metrics["loss"], abs=1e-4)


@pytest.mark.release
def test_an_adapter_of_a_changed_base_is_not_exported(folder, tmp_path):
    base = load_base(folder / "llama")
    base.model.norm.weight.data *= 1.01
    with pytest.raises(SettingError, match="base model's files"):
        export_adapter(with_lora(base), tmp_path)
    assert not (tmp_path / "adapter/adapter_config.json").exists()


@pytest.mark.release
def test_two_active_adapters_are_not_exported_as_one(folder, tmp_path):
    model = load_with_lora(folder / "llama")
    model.add_adapter("second", peft.LoraConfig(r=2, target_modules=["k_proj"]))
    model.base_model.set_adapter(["default", "second"])
    with pytest.raises(SettingError, match="active adapters default, second"):
        export_adapter(model, tmp_path)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_lora_on_the_embeddings_trains_on_chat(folder, tmp_path):
    model = with_lora(load_base(folder / "llama"), target_modules=["embed_tokens"], task_type="CAUSAL_LM")
    result = fedgen.run(finetuning(folder, "llama").replace(model={"name": model}), tmp_path / "run")
    assert result.model().get_input_embeddings().lora_embedding_A["default"].any()
    assert (
        len(
            result.predict(
                ["w1"],
            ).texts
        )
        == 1
    )


def test_a_second_adapter_is_warned_of(folder):
    model = load_with_lora(folder / "llama")
    federation = Federation(finetuning(folder, "llama").replace(model={"name": model, "trained": "lora"}))
    assert not missing(" ".join(notes(federation)), "second adapter")


@pytest.mark.release
def test_mistral_3_trains_on_text_and_exports(folder, tmp_path):
    sizes = {
        "hidden_size": 16,
        "intermediate_size": 16,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "head_dim": 8,
    }
    config = transformers.Mistral3Config(
        text_config={"model_type": "mistral", "vocab_size": 64, "num_key_value_heads": 2, **sizes},
        vision_config={"model_type": "pixtral", "image_size": 28, "patch_size": 14, **sizes},
        image_token_index=60,
    )
    transformers.AutoModelForImageTextToText.from_config(config).save_pretrained(folder / "mistral")
    transformers.AutoTokenizer.from_pretrained(folder / "llama").save_pretrained(folder / "mistral")
    result = fedgen.run(finetuning(folder, "mistral", trained="lora"), tmp_path / "run")
    assert result.records[-1].metrics["train_loss"] < result.records[0].metrics["train_loss"]
    adapter = fedgen.export(result.folder, tmp_path / "adapter", adapter=True)
    assert "AutoModelForImageTextToText" in (adapter / "README.md").read_text()
