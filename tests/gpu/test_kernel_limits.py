"""What a GPU's kernels cannot do: autocast of some losses, cuDNN's backward passes, and the work of old cards."""

import pytest
import torch
from on_gpus import X, Y, completed, custom, data, needs_emulator, notes, python
from torch import nn
from torch.nn.functional import binary_cross_entropy

from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.machine.device import device_of

BF16 = {"precision": "bf16"}
BINARY = data(X, Y[:, None].float())


def with_sigmoid():
    return nn.Sequential(nn.Linear(8, 1), nn.Sigmoid())


@pytest.mark.ci
def test_the_loss_is_computed_outside_autocast(run_in):
    model = {"name": with_sigmoid, "loss": nn.BCELoss()}
    coarse = completed(run_in(custom(data=BINARY, model=model, training=BF16)))
    exact = run_in(custom(data=BINARY, model=model), "exact")
    assert coarse.metrics["loss"] == pytest.approx(exact.metrics["loss"], rel=0.01)


@pytest.mark.ci
def test_custom_code_that_autocast_rejects_is_refused_before_the_run():
    def compute_loss(model, batch):
        return binary_cross_entropy(model(batch[0]), batch[1])

    with pytest.raises(SettingError, match=r"training\.precision = 'bf16'.*autocast"):
        Federation(custom(data=BINARY, model={"name": with_sigmoid}, training=BF16 | {"compute_loss": compute_loss}))


@pytest.mark.ci
def test_dp_sgd_is_tried_in_the_precision_of_the_run():
    layer = nn.TransformerEncoderLayer(4, 2, 4, 0.0, batch_first=True)
    model = {"name": nn.Sequential(nn.Unflatten(1, (2, 4)), layer, nn.Flatten(), nn.Linear(8, 2))}
    with pytest.raises(SettingError, match=r"training\.precision"):
        Federation(custom(model=model, training=BF16 | {"engine": "vmap"}, privacy={"unit": "sample", "epsilon": 8.0}))


WITH_CUDNN = """
import torch, fedgen
from torch import nn
from torch.utils.data import TensorDataset
from fedgen.generative.objectives.wgan_gp import WganGp
from fedgen.models.recurrent import keep_differentiable
from fedgen.training import unlearning

class Rows(nn.Module):
    def __init__(self):
        super().__init__()
        self.rnn, self.head = nn.LSTM(4, 4, batch_first=True), nn.Linear(4, 2)

    def forward(self, x):
        return self.head(self.rnn(x[:, 0])[0][:, -1])

x, y = torch.rand(48, 1, 4, 4), torch.arange(48) % 2
try:
    Rows().cuda().eval()(x.cuda()).sum().backward()
    raise AssertionError("cuDNN was not used")
except RuntimeError as error:
    assert "training mode" in str(error)

gru = nn.GRU(4, 4)
expected = gru(x[:, 0])[0]
with torch.autocast("cuda"):
    found = gru.cuda()(x[:, 0].cuda())[0]
found.sum().backward()
torch.testing.assert_close(found.cpu().float(), expected, rtol=0, atol=0.01)

critic = keep_differentiable(Rows().cuda())
WganGp().gradient_penalty(critic, x.cuda(), x.cuda(), torch.rand(48).cuda()).sum().backward()
assert torch.backends.cudnn.enabled

unlearning.INVERSION_STEPS, unlearning.TRAINING_STEPS, unlearning.AREAS = 1, 1, (0.1,)
experiment = fedgen.Experiment(
    data={"train": TensorDataset(x, y), "test": TensorDataset(x[:8] + 0.01, y[:8]), "clients": 3, "validation": 0.3},
    model={"name": Rows},
    training={"device": "cuda"},
    federation={"rounds": 1, "cohort": 1.0},
    byzantine={"clients": 1, "attack": {"name": "backdoor", "pattern": "optimized", "size": 1, "trigger_steps": 2}},
    aggregation={"unlearning_samples": 8},
    runtime={"backend": "serial"},
    tracking={"report": False},
)
result = fedgen.run(experiment, "run")
assert result.state == "completed" and result.saved_metrics, result.message
"""


@pytest.mark.ci
def test_recurrent_layers_have_gradients_in_every_pass(tmp_path, monkeypatch):
    monkeypatch.setenv("EMULATED_FUSED", "1")
    (tmp_path / "script.py").write_text(WITH_CUDNN)
    python(tmp_path, "script.py")


LATE_COPIES = """
import torch
from fedgen.machine.device import pin_for_one_use, to_without_waiting

gpu = torch.ones(1).cuda().device
from emulated_kernels import counters

def refill_during_copy(buffer):
    to_without_waiting(buffer[:2], gpu)
    buffer += 1
    torch.cuda.synchronize()
    return counters()["races"]

assert refill_during_copy(torch.zeros(4).pin_memory()) == 0
assert refill_during_copy(pin_for_one_use(torch.zeros(4))) == 1  # which is thus sent without another copy
"""


@pytest.mark.ci
@needs_emulator
def test_a_pinned_buffer_of_custom_code_may_be_refilled_at_once(tmp_path, monkeypatch):
    monkeypatch.setenv("EMULATED_LATE_COPIES", "1")
    python(tmp_path, "-c", LATE_COPIES)


@pytest.mark.ci
def test_a_card_without_bfloat16_gets_a_note_and_one_without_kernels_is_refused(run_in, monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda index=None: (7, 5))
    assert any("bfloat16" in note for note in notes(run_in(custom(training=BF16))))
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda index=None: (3, 5))
    with pytest.raises(SettingError, match=r"no kernels .* 3\.5"):
        device_of("cuda")
