"""SPSA trains a sentence encoder's new head on centred inputs, and all that the run saves has the plain layers."""

import pytest
import torch
from safetensors.torch import load_file
from saved_models import save_models

import fedgen
from fedgen.federation import Federation
from fedgen.models.hub.centred_head import centred_head_names
from fedgen.models.quantised import quantised_layers
from fedgen.server.run.trained.trained_model import trained_model

pytestmark = [pytest.mark.ci, pytest.mark.needs("hub")]

NAMES = {"name": "names", "patterns": ["*LayerNorm*"]}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """Sentence encoders whose heads have new layers below them: a pooler, a sibling, and a part of the classifier."""
    import transformers

    folder = save_models(tmp_path_factory.mktemp("models"))
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "bert")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2}
    sizes |= {"vocab_size": len(tokenizer), "pad_token_id": 0, "initializer_range": 0.3}
    encoders = {
        "pooled": transformers.BertModel(transformers.BertConfig(**sizes)),
        "unpooled": transformers.BertModel(transformers.BertConfig(**sizes), add_pooling_layer=False),
        "roberta": transformers.RobertaModel(transformers.RobertaConfig(**sizes)),
    }
    for name, encoder in encoders.items():
        encoder.save_pretrained(folder / name)
        tokenizer.save_pretrained(folder / name)
    for name in (*encoders, "distilbert"):
        (folder / name / "modules.json").write_text("[]")  # which marks a sentence encoder
    return folder


def experiment_of(models, encoder, method="spsa", seed=0, rounds=10, **model):
    path = str(models / "texts.csv")
    return fedgen.Experiment(
        experiment={"seed": seed},
        data={"dataset": {"name": "tokenised", "train": path, "test": path, "label": "three"}, "clients": 3},
        model={"name": str(models / encoder), **model},
        training={"method": method},
        federation={"rounds": rounds},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def module_of(experiment):
    return Federation(experiment).learner.model.module


@pytest.mark.release(unless=["distilbert-head-False"])
@pytest.mark.parametrize(
    ("encoder", "trained", "save_trained_only"),
    [
        ("distilbert", "head", False),
        ("distilbert", "head", True),
        ("pooled", "lora", False),
        ("pooled", "lora", True),
        ("unpooled", "lora", True),
        ("roberta", "lora", True),
        ("unpooled", "shifts", True),
        ("pooled", NAMES, True),
        ("roberta", "all", True),
    ],
)
def test_a_centred_head_leaves_a_run_as_a_plain_one(encoder, trained, save_trained_only, models, tmp_path):
    from transformers import AutoModelForSequenceClassification as Classifier

    experiment = experiment_of(models, encoder, trained=trained, save_trained_only=save_trained_only)
    assert centred_head_names(module_of(experiment))
    result = fedgen.run(experiment, tmp_path / "run", progress=False)
    loss = pytest.approx(result.metrics["loss"], abs=1e-5)
    least_change = 1e-3 if trained == "head" else 5e-5
    assert result.initial_metrics["loss"] != pytest.approx(result.metrics["loss"], abs=least_change)
    assert fedgen.replay(result.folder).confirmed
    saved = [name for name in load_file(result.folder / "model.safetensors") if "parametrizations" in name]
    assert all(save_trained_only and name.endswith((".a", ".b", ".shift")) for name in saved)

    data = fedgen.load_data(experiment)

    def loss_of(model):
        return model.eval()(input_ids=data.test_x, attention_mask=data.test_x != 0, labels=data.test_y).loss.item()

    assert loss_of(result.model()) == loss
    assert loss_of(Classifier.from_pretrained(fedgen.export(result.folder, tmp_path / "export"))) == loss
    starts = [result.folder]
    if trained in ("lora", "shifts"):
        peft = pytest.importorskip("peft")
        adapter = fedgen.export(result.folder, tmp_path / "adapter", adapter=True)
        base = Classifier.from_pretrained(models / encoder, num_labels=3)
        assert loss_of(peft.PeftModel.from_pretrained(base, adapter)) == loss
        starts = [result.folder, adapter] if trained == "lora" else [tmp_path / "export"]

    # Both kinds of training continue from the same model, with another seed.
    for number, (start, method) in enumerate(zip((starts[0], starts[-1]), ("sgd", "spsa"), strict=True)):
        following = experiment_of(models, encoder, method, seed=1, rounds=1, trained=trained, weights=str(start))
        assert fedgen.run(following, tmp_path / f"next{number}", progress=False).initial_metrics["loss"] == loss


@pytest.mark.parametrize("changes", [{"method": "sgd"}, {"centred_head": False}, {"trained": "subspace"}])
def test_other_runs_keep_the_plain_head(changes, models):
    assert not centred_head_names(module_of(experiment_of(models, "pooled", **{"trained": "lora"} | changes)))


def test_adapters_train_beside_the_update_of_the_head(models):
    module = module_of(experiment_of(models, "roberta", trained="lora"))
    trained = {name.rpartition(".")[2] for name, weight in module.named_parameters() if weight.requires_grad}
    assert trained == {"a", "b", "matrix", "offset"}


def test_the_constants_follow_the_start_weights(models, tmp_path):
    from safetensors.torch import save_file

    save_file({"bert.pooler.dense.bias": torch.ones(8)}, tmp_path / "start.safetensors")
    starts = (None, str(tmp_path / "start.safetensors"))
    modules = [module_of(experiment_of(models, "pooled", trained="lora", weights=start)) for start in starts]
    assert not torch.allclose(*(module.classifier.parametrizations.bias[0].scaled_mean for module in modules))


@pytest.mark.release
def test_new_layers_are_not_quantised(models, tmp_path):
    pytest.importorskip("bitsandbytes")
    experiment = experiment_of(models, "distilbert", trained="lora", quantisation="nf4", save_trained_only=True)
    layers = quantised_layers(module_of(experiment))
    assert layers
    assert not any("classifier" in path for path in layers)
    result = fedgen.run(experiment, tmp_path / "run", progress=False)
    data = fedgen.load_data(experiment)
    module = trained_model(result.folder, packed=True).module
    loss = torch.nn.functional.cross_entropy(module(data.test_x), data.test_y)
    assert loss.item() == pytest.approx(result.metrics["loss"], abs=1e-3)
