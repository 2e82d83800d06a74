"""The pictures of the example's page: generated samples, accuracy against bytes, and the weights of the rule."""

from base64 import b64encode
from io import BytesIO

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.image import imsave
from matplotlib.ticker import EngFormatter, PercentFormatter

from fedgen import Experiment, Result, load_experiment


def settings_of(result: Result) -> Experiment:
    return load_experiment(result.folder / "resolved.toml")


def sent(result: Result) -> np.ndarray:
    """Return the bytes that a peer has sent by the end of each record, on average."""
    # Lost messages count only as sent. The generators of `data.synthetic` count only as received, but peers send them.
    totals = [max(record.bytes.up, record.bytes.down) for record in result.records]
    return np.cumsum(totals) / settings_of(result).data.clients


def rule_weights(result: Result, group: str) -> tuple[list[int], list[float]]:
    """Return the rounds, and the mean weight of the "honest" or "byzantine" peers in each. Equal weights are 1."""
    records = [each for each in result.records if each.round >= 0 and each.aggregation.get(group) is not None]
    return [each.round for each in records], [each.aggregation[group] for each in records]


def image_strip(images: np.ndarray) -> str:
    """Return images[n, c, h, w] with values from 0 to 1 side by side, as the data URL of a PNG."""
    colour = np.broadcast_to(images[:, :3].clip(0, 1), (len(images), 3, *images.shape[2:]))
    spaced = np.pad(colour, ((0, 0), (0, 0), (0, 0), (0, 1)), constant_values=1)
    imsave(file := BytesIO(), np.concatenate(spaced.transpose(0, 2, 3, 1), axis=1), format="png")
    return f"data:image/png;base64,{b64encode(file.getvalue()).decode()}"


def draw_accuracy(axes: Axes, result: Result, label: str, earlier_bytes: float = 0) -> None:
    """Plot the accuracy against the bytes per peer, which start at `earlier_bytes`."""
    evaluated = [record.evaluated for record in result.records]
    x, y = sent(result)[evaluated], result.history["accuracy"][evaluated]
    if result.initial_metrics:
        x, y = [0, *x], [result.initial_metrics["accuracy"], *y]
    axes.plot(earlier_bytes + np.asarray(x), y, marker=".", label=label)
    axes.set(xlabel="sent per peer", ylabel="test accuracy of the honest peers")
    axes.xaxis.set_major_formatter(EngFormatter("B"))
    axes.yaxis.set_major_formatter(PercentFormatter(1))
    axes.locator_params("x", nbins=5)


def draw_weights(axes: Axes, result: Result) -> None:
    axes.plot(*rule_weights(result, "honest"), color="tab:green", label="honest peers")
    axes.plot(*rule_weights(result, "byzantine"), color="tab:red", linestyle="--", label="Byzantine peers")
    axes.set(xlabel="round", ylabel="mean weight (1 = equal)")


def draw_figure(generator: Result, classifier: Result, baseline: Result, adapted: Result) -> Figure:
    """Draw the accuracy of stages 2 and 3 above the rule's weights in all stages."""
    figure = Figure((11, 6.4), layout="constrained")
    axes = figure.subplot_mosaic("aaabbb;112233", height_ratios=(4, 3))
    generator_bytes = sent(generator)[-1]
    axes["a"].axvspan(0, generator_bytes, color="tab:blue", alpha=0.1, linewidth=0, label="training the generator")
    draw_accuracy(axes["a"], classifier, "with generated samples", generator_bytes)
    draw_accuracy(axes["a"], baseline, "baseline: own samples only")
    axes["a"].set_title("Stages 1 and 2: the generator and the classifier")
    draw_accuracy(axes["b"], adapted, "SPSA")
    if adapted.initial_metrics:
        before = adapted.initial_metrics["accuracy"]
        axes["b"].axhline(before, color="tab:orange", linestyle="--", label="baseline: no adaptation")
    axes["b"].set_title("Stage 3: adaptation to the shifted domain")
    for name, result in zip("123", (generator, classifier, adapted), strict=True):
        draw_weights(axes[name], result)
        axes[name].set_title(f"The rule's weights in stage {name}")
    for each in axes.values():
        each.grid(alpha=0.3)
        each.legend()
    return figure
