"""DP-SGD with a pass for each sample, for the modules that vmap cannot take."""

from dataclasses import replace

import pytest
import torch
from language_models import CHAT, TEXTS, finetuning, save_language_models
from token_records import collated, one_step, tagged
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

from fedgen import SettingError, run
from fedgen.federation import Federation

PRIVATE = {"epsilon": 8.0, "delta": 1e-3, "unit": "sample", "noise": "repeatable"}
CLIP = 0.05


class Branching(nn.Linear):
    """vmap cannot follow a branch that depends on the sample."""

    def __init__(self):
        super().__init__(64, 10)

    def forward(self, x):
        return torch.stack([nn.Linear.forward(self, row if row[20] > 0.5 else -row) for row in x.flatten(1)])


class Centring(nn.Linear):
    def __init__(self, dropout=0.0):
        super().__init__(64, 10)
        self.dropout = nn.Dropout(dropout)

    def forward(self, x):
        return super().forward(self.dropout(x - x.mean(0)).flatten(1))


class Counting(Branching):
    def __init__(self):
        super().__init__()
        self.register_buffer("total", torch.zeros(()))

    def forward(self, x):
        if self.training:
            self.total += x.mean()
        return super().forward(x)


class Bounded(nn.Module):
    """Shortens the embeddings that a sample looks up, which shows the values that it has."""

    def __init__(self, max_norm=0.1):
        super().__init__()
        self.embedding, self.head = nn.Embedding(17, 2, max_norm=max_norm), nn.Linear(128, 10)

    def forward(self, x):
        return self.head(self.embedding((16 * x).long().clamp(0, 16)).flatten(1))


class Remembering(Branching):
    """Writes samples into its weights, from the start or only once training has gone far."""

    def __init__(self, above=-1.0):
        super().__init__()
        self.above = above

    def forward(self, x):
        if self.bias[0] > self.above:
            self.weight.data[0] += x[0].flatten()
        return super().forward(x)


class Routing(nn.Linear):
    """Only some samples get the first dropout, as in a mixture of experts."""

    def __init__(self):
        super().__init__(64, 10)
        self.dropout = nn.Dropout(0.5)

    def forward(self, x):
        rows = [self.dropout(row) if row[0] < 1 else row for row in x.flatten(1)]
        return super().forward(self.dropout(torch.stack(rows)))


def with_dropout(*layers):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), *layers, nn.Dropout(0.5), nn.Linear(16, 10))


def clipped_mean(federation, repeatable=True, start=None):
    """Return the gradient of one step on all samples of client 0, without noise."""
    count, trainer = int(federation.counts[0]), federation.learner.trainer
    steps = replace(trainer.noisy, batch_size=count, rate=1.0, clip=CLIP, multiplier=0.0, repeatable=repeatable)
    start = federation.method.initial_state(0)["model"] if start is None else start
    rows = replace(trainer, noisy=steps, steps=1).train(federation.block(torch.tensor([0]), start, {}, 0)).rows
    return (start - rows[0]) / trainer.optimizer.lr


def clipped_by_hand(module, losses):
    weights = [weight for weight in module.parameters() if weight.requires_grad]
    gradients = [torch.cat([part.flatten() for part in torch.autograd.grad(loss, weights)]) for loss in losses]
    assert any(gradient.norm() > CLIP for gradient in gradients)
    return torch.stack([gradient * min(1, CLIP / gradient.norm()) for gradient in gradients]).mean(0)


def initial_module(federation):
    return federation.learner.model.module_at(federation.method.initial_state(0)["model"])


@pytest.mark.ci
def test_the_gradient_is_that_of_a_loop_that_clips_by_hand(tiny):
    federation = Federation(tiny(model={"name": Branching}, privacy=PRIVATE))
    assert federation.engine == "sequential"
    module, (x, y) = initial_module(federation), federation.samples_at(federation.shards[0])
    losses = [nn.functional.cross_entropy(module(x[[row]]), y[[row]]) for row in range(len(y))]
    torch.testing.assert_close(clipped_mean(federation), clipped_by_hand(module, losses))


def test_both_engines_take_the_same_steps(tiny):
    by_engine = [Federation(tiny(training={"engine": name}, privacy=PRIVATE)) for name in ("auto", "sequential")]
    assert [each.learner.trainer.noisy.one_by_one for each in by_engine] == [False, True]
    torch.testing.assert_close(*map(clipped_mean, by_engine))


@pytest.mark.ci
def test_dropout_is_secret_and_differs_between_samples(tiny):
    copies = TensorDataset(torch.ones(40, 64), torch.arange(40) % 10)
    data = {"train": copies, "test": copies, "clients": 1, "validation": 0.0}
    model = nn.Sequential(nn.Dropout(0.5), nn.Linear(64, 10))
    federation = Federation(tiny(data=data, model={"name": model}, federation={"cohort": 1}, privacy=PRIVATE))
    repeated = clipped_mean(federation)
    assert repeated.all(), "one mask for all samples would leave half of the inputs without a gradient"
    torch.rand(3)
    assert torch.equal(clipped_mean(federation), repeated)
    secret = []
    for _ in range(2):
        torch.manual_seed(0)
        secret.append(clipped_mean(federation, repeatable=False))
    assert not torch.equal(*secret)


@pytest.mark.ci
def test_a_run_with_dropout_resumes_to_the_same_hash(tiny, tmp_path):
    experiment = tiny(model={"name": with_dropout}, privacy=PRIVATE)
    whole = run(experiment, tmp_path / "whole")
    assert whole.privacy["epsilon"]["sample"] == pytest.approx(8.0, rel=0.01)
    assert run(tmp_path / "whole" / "resolved.toml", tmp_path / "again").sha256 == whole.sha256


REFUSED = {
    "statistics": ({"name": lambda: with_dropout(nn.BatchNorm1d(16))}, "running statistics"),
    "a batch's statistics": ({"name": lambda: with_dropout(nn.BatchNorm1d(16, track_running_stats=False))}, "batch"),
    "a batch's mean": ({"name": Centring}, "rest of its batch"),
    "a batch's mean with dropout": ({"name": Centring, "dropout": 0.5}, "rest of its batch"),
    "a buffer": ({"name": Counting}, "'total'"),
    "bounded embeddings": ({"name": Bounded}, "'embedding.weight' without a gradient"),
    "embeddings within their bound": ({"name": Bounded, "max_norm": 9.0}, "'embedding.weight' without a gradient"),
    "a written weight": ({"name": Remembering}, "'weight' without a gradient"),
    "weighted classes": ({"name": with_dropout, "loss": nn.CrossEntropyLoss(torch.rand(10))}, "total weight"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_what_links_the_samples_stays_refused(case, tiny):
    model, reason = REFUSED[case]
    with pytest.raises(SettingError, match=f"each sample, .*{reason}"):
        Federation(tiny(model=model, privacy=PRIVATE))


def test_a_late_write_to_the_weights_does_not_bypass_the_clipping(tiny):
    federation = Federation(tiny(model={"name": Remembering, "above": 5.0}, privacy=PRIVATE))
    start = federation.method.initial_state(0)["model"] + 10
    assert clipped_mean(federation, start=start).norm() <= CLIP * 1.1


def test_dropout_that_depends_on_the_sample_is_not_taken_for_mixing(tiny):
    x = torch.ones(40, 64)
    x[0] = 0.5
    samples = TensorDataset(x, torch.arange(40) % 10)
    data = {"train": samples, "test": samples, "clients": 1, "validation": 0.0}
    experiment = tiny(data=data, model={"name": Routing}, federation={"cohort": 1}, privacy=PRIVATE)
    assert Federation(experiment).engine == "sequential"


def test_a_written_vmap_is_not_replaced(tiny):
    with pytest.raises(SettingError, match=r"'vmap'.*random numbers.*'auto'"):
        Federation(tiny(model={"name": with_dropout}, training={"engine": "vmap"}, privacy=PRIVATE))


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    pytest.importorskip("peft", reason='pip install ".[hub]" runs this test')
    return save_language_models(tmp_path_factory.mktemp("models"))


@pytest.mark.needs("hub")
@pytest.mark.parametrize("task", ["tags", "classes", "next tokens"])
def test_text_models_clip_the_mean_loss_of_each_record(task, models):
    records = [{key: value for key, value in each.items() if key != "token_type_ids"} for each in tagged(6)]
    for row, record in enumerate(records):
        record["labels"] = {"tags": record["labels"], "classes": row % 2, "next tokens": record["input_ids"]}[task]
    model = {"name": str(models / ("llama" if task == "next tokens" else "masked")), "trained": "lora"}
    federation = Federation(one_step(records, model, data={"partition": "iid"}).replace(privacy=PRIVATE))
    module = initial_module(federation)
    losses = [module(**collated([record])).loss for record in records]
    torch.testing.assert_close(clipped_mean(federation), clipped_by_hand(module, losses))


@pytest.mark.needs("hub")
@pytest.mark.parametrize("data", [CHAT, TEXTS], ids=["chat", "tokenised"])
def test_a_model_object_trains_with_its_dropout(data, models, tmp_path):
    import transformers

    loader = transformers.AutoModelForCausalLM if data is CHAT else transformers.AutoModelForSequenceClassification
    model = loader.from_pretrained(models / "gpt", resid_pdrop=0.1)
    experiment = finetuning(models, "gpt", data).replace(model={"name": model}, privacy=PRIVATE)
    assert run(experiment, tmp_path / "run").privacy["epsilon"]["sample"] == pytest.approx(8.0, rel=0.01)


class Checkpointing(nn.Module):
    """Its block occurs twice, and is computed again in the backward pass unless `is_reentrant` is None."""

    def __init__(self, is_reentrant):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.head, self.is_reentrant = nn.Linear(64, 8), nn.Linear(8, 10), is_reentrant
        layer = nn.Linear(8, 8)
        self.block = nn.Sequential(layer, nn.Tanh(), nn.Dropout(0.2), layer, nn.Tanh())

    def forward(self, x):
        x = self.first(x.flatten(1))
        if self.is_reentrant is None or not self.training:
            return self.head(self.block(x))
        return self.head(checkpoint(self.block, x, use_reentrant=self.is_reentrant))


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("privacy", [PRIVATE | {"clip": 1.0}, {}], ids=["private", "plain"])
@pytest.mark.parametrize("is_reentrant", [False, True])
def test_checkpointed_activations_change_no_step(is_reentrant, privacy, tiny, run_in):
    def weights(name, module, **training):
        training |= {"steps": 3, "batch_size": 4, "optimizer": {"name": "sgd", "lr": 0.5}}
        experiment = tiny(model={"name": module}, training=training, privacy=privacy, federation={"rounds": 2})
        return run_in(experiment, name).model().state_dict()

    torch.testing.assert_close(
        weights("with", Checkpointing(is_reentrant)), weights("without", Checkpointing(None), engine="sequential")
    )
