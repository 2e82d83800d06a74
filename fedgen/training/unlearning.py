"""Backdoor unlearning: find the small patches that make a model predict each class, and train it to ignore them.

Sources: B. Wang et al., Neural Cleanse, 2019 (a mask and a pattern for each class); K. Zhang et al., FLIP, arXiv
2210.12873 (2022) (training on inverted triggers in federated learning). The fixed areas, the grid search, the
weighting of triggers and the margin are fedgen's own.
"""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy

from fedgen.basics.scaling import channel_axis
from fedgen.machine.random_generator import DeviceNoise, evaluating, isolated_rng, seed_rng
from fedgen.models.model import Model
from fedgen.training.fit import module_at

AREAS = (1 / 32, 1 / 16, 1 / 64) * 2
"""The fraction of an image that a trigger may cover, in each cycle of inversion and training."""

INVERSION_STEPS, IMAGES_PER_CLASS, CLASSES_AT_ONCE = 20, 6, 10
TRAINING_STEPS, BATCH_SIZE = 80, 32

MARGIN = 2.0
"""The amount by which a trigger should lower its class's logit: ignoring the inverted one leaves the true one active.
"""

Classifier = Callable[[Tensor], Tensor]
"""images[b, channels, height, width] -> logits[b, classes]."""


@dataclass(frozen=True)
class Triggers:
    """Inverted triggers: opacity masks [k, 1, h, w], patterns [k, channels, h, w] and target classes int64[k].

    `losses`[k] is the cross-entropy of stamped images with the target; a strong trigger has a low one.
    """

    masks: Tensor
    patterns: Tensor
    targets: Tensor
    losses: Tensor

    @classmethod
    def joined(cls, parts: list[Triggers]) -> Triggers:
        return cls(*(torch.cat(fields) for fields in zip(*(vars(part).values() for part in parts), strict=True)))


def within_area(masks: Tensor, area: float) -> Tensor:
    """Project masks[k, 1, h, w] onto those with values in [0, 1] and the mean `area`, by bisecting a threshold."""
    low, high = masks.amin((1, 2, 3), keepdim=True) - 1, masks.amax((1, 2, 3), keepdim=True)
    for _ in range(20):
        middle = (low + high) / 2
        too_large = (masks - middle).clamp(0, 1).mean((1, 2, 3), keepdim=True) > area
        low, high = torch.where(too_large, middle, low), torch.where(too_large, high, middle)
    return (masks - high).clamp(0, 1)


def best_squares(classify: Classifier, images: Tensor, area: float, noise: DeviceNoise) -> tuple[Tensor, Tensor]:
    """Try squares of saturated colours on a 7 x 7 grid, and return the strongest one for each class.

    Returns masks[classes, 1, h, w], and colours[classes, channels, 1, 1] of 0 and 1. The grid finds triggers that
    gradients miss, because a network may not respond to a faint one at all.
    """
    channels, height, width = images.shape[1:]
    side = min(height, width, max(1, round((area * height * width) ** 0.5)))

    def stripes(length: int) -> Tensor:
        offsets = torch.arange(length) - torch.linspace(0, length - side, 7).round()[:, None]
        return offsets.ge(0).logical_and(offsets.lt(side))

    masks = (stripes(height)[:, None, :, None] & stripes(width)[:, None]).reshape(-1, 1, height, width).to(images)
    colours = torch.arange(2 ** min(channels, 3))[:, None] >> torch.arange(channels) % 3 & 1
    colours = colours[..., None, None].to(images)
    patterns = torch.lerp(*_range_of(images), colours)
    with torch.no_grad():
        scores = [
            torch.cat([classify(torch.lerp(image, pattern, masks)) for pattern in patterns]).log_softmax(1)
            for image in images[_draw_indices(noise, len(images), IMAGES_PER_CLASS)]
        ]
    best = torch.stack(scores).sum(0).argmax(0)
    return masks[best % len(masks)], colours[best // len(masks)]


def invert_triggers(
    classify: Classifier,
    images: Tensor,
    targets: Tensor,
    area: float,
    noise: DeviceNoise,
    squares: tuple[Tensor, Tensor] | None = None,
) -> Triggers:
    """Optimise one trigger per class of targets[k], by projected gradient descent with momentum.

    Triggers start from the result of `best_squares`, or else from a random colour and a uniform mask of four times the
    area, which shrinks. A pattern follows the gradient of the stamped image, so that it also improves where its mask
    is zero. Gradients are averaged over 3 x 3 pixels, which favours patches over the scattered pixels that mislead any
    network.
    """
    count, (channels, *size) = len(targets), images.shape[1:]
    low, high = _range_of(images)
    if squares is None:
        excess, colours = 4.0, noise.uniform(count, channels, 1, 1)
        masks = images.new_full((count, 1, *size), excess * area)
    else:
        excess, masks, colours = 1.0, squares[0][targets], squares[1][targets]
    colours = colours.expand(count, channels, *size)
    mask_momentum, colour_momentum = torch.zeros_like(masks), torch.zeros_like(colours)
    for step in range(INVERSION_STEPS):
        clean = images[_draw_indices(noise, len(images), count, IMAGES_PER_CLASS)]
        patterns = torch.lerp(low, high, colours)[:, None]
        stamped = torch.lerp(clean, patterns, masks[:, None]).requires_grad_()
        labels = targets[:, None].expand(count, IMAGES_PER_CLASS).flatten()
        losses = cross_entropy(classify(stamped.flatten(0, 1)), labels, reduction="none")
        (gradient,) = torch.autograd.grad(losses.sum(), stamped)
        mask_momentum = mask_momentum / 2 + _smooth_planes((gradient * (patterns - clean)).sum((1, 2))[:, None])
        colour_momentum = colour_momentum / 2 + _smooth_planes(gradient.sum(1))
        colours = (colours - 0.15 * colour_momentum.sign()).clamp(0, 1)
        largest = mask_momentum.abs().amax((1, 2, 3), keepdim=True).clamp_min(1e-30)
        allowed = area * excess ** max(0, 1 - 1.5 * step / INVERSION_STEPS)
        masks = within_area(masks - 0.3 * mask_momentum / largest, allowed)
    return Triggers(masks, torch.lerp(low, high, colours), targets, losses.detach().view(count, -1).mean(1))


def unlearning_loss(
    classify: Classifier, teacher: Classifier, images: Tensor, y: Tensor, triggers: Triggers, chosen: Tensor
) -> Tensor:
    """Compute the loss of images[b, ...] with labels y[b], both clean and stamped with the triggers chosen[b].

    The target is the mean of the label and the teacher's prediction for the clean image, which limits overfitting to
    the few images.
    """
    with torch.no_grad():
        predicted = teacher(images).softmax(1)
    classes = torch.arange(predicted.shape[1], device=y.device)
    wanted = (predicted + (classes == y[:, None])) / 2
    stamped = torch.lerp(images, triggers.patterns[chosen], triggers.masks[chosen])
    of_clean, of_stamped = classify(torch.cat([images, stamped])).chunk(2)
    of_stamped = of_stamped + MARGIN * (classes == triggers.targets[chosen][:, None])
    return (cross_entropy(of_clean, wanted) + cross_entropy(of_stamped, wanted)) / 2


def unlearn_backdoors(model: Model, row: Tensor, x: Tensor, y: Tensor, classes: int, lr: float, seed: int) -> Tensor:
    """Return the model row[d] after unlearning on the trusted images x[s, ...] with labels y[s].

    Each cycle inverts a trigger for every class, in turn from squares and from uniform masks. It then trains on all
    triggers so far, drawn in proportion to exp(-2 loss), by SGD with momentum 0.9, gradients clipped to norm 1, and a
    linear decay of `lr`.
    """
    # Triggers work on images [s, channels, h, w]. A classifier converts them back to the form of the samples.
    channels_last = channel_axis(x.shape[1:]) == 2
    images = x[:, None] if x.dim() == 3 else x.movedim(3, 1) if channels_last else x

    def classifier(module: nn.Module) -> Classifier:
        def classify(batch: Tensor) -> Tensor:
            samples = (batch.movedim(1, 3) if channels_last else batch).reshape(-1, *x.shape[1:])
            logits: Tensor = module(model.copy_if_needed(model.arrange(samples.contiguous())))
            return logits if model.form is None else model.form.logits(logits)

        return classify

    with isolated_rng(), torch.enable_grad():
        # The student is trained, and the teacher keeps the predictions of the original model.
        student = module_at(model, row)
        original = module_at(model, row).eval()
        classify = classifier(student)
        teacher = classifier(original)
        seed_rng(seed ^ 1)  # for dropout
        noise = DeviceNoise(seed, row.device)
        parameters = [parameter for parameter in student.parameters() if parameter.requires_grad]
        optimizer = torch.optim.SGD(parameters, lr, momentum=0.9)
        groups = torch.arange(classes, device=row.device).split(CLASSES_AT_ONCE)
        found: list[Triggers] = []

        for cycle, area in enumerate(AREAS):
            # 1. Invert the triggers to which the student responds now.
            with evaluating(student):
                squares = None if cycle % 2 else best_squares(classify, images, area, noise)
                found += [invert_triggers(classify, images, targets, area, noise, squares) for targets in groups]
            triggers = Triggers.joined(found)

            # 2. Train on stamped images. Strong triggers, which have low losses, are drawn more often.
            probabilities = (-2 * triggers.losses).softmax(0).tolist()
            cumulative = torch.tensor(probabilities).cumsum(0).to(row.device)  # on a GPU, cumsum is not deterministic
            for step in range(cycle * TRAINING_STEPS, (cycle + 1) * TRAINING_STEPS):
                batch = _draw_indices(noise, len(images), BATCH_SIZE)
                chosen = (noise.uniform(BATCH_SIZE, 1) > cumulative[:-1]).sum(1)  # one trigger for each image
                optimizer.zero_grad()
                shifted = _shift_images(images[batch], noise)
                loss = unlearning_loss(classify, teacher, shifted, y[batch], triggers, chosen)
                torch.autograd.backward(loss)
                nn.utils.clip_grad_norm_(parameters, 1.0)
                optimizer.param_groups[0]["lr"] = lr * (1 - step / (len(AREAS) * TRAINING_STEPS))
                optimizer.step()
    return model.row_of(student).detach()


def _range_of(images: Tensor) -> tuple[Tensor, Tensor]:
    return images.amin((0, 2, 3), keepdim=True), images.amax((0, 2, 3), keepdim=True)


def _draw_indices(noise: DeviceNoise, count: int, *shape: int) -> Tensor:
    return (noise.uniform(*shape) * count).long().clamp_max(count - 1)


def _shift_images(images: Tensor, noise: DeviceNoise) -> Tensor:
    """Shift a batch cyclically by up to an eighth of its shorter side."""
    most = min(images.shape[2:]) // 8
    return images.roll((_draw_indices(noise, 2 * most + 1, 2) - most).tolist(), (2, 3))


def _smooth_planes(planes: Tensor) -> Tensor:
    return avg_pool2d(planes, 3, 1, 1, count_include_pad=False)
