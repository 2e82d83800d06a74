"""Says what the metrics of a comparison were measured on, and what makes it weak."""

from collections.abc import Sequence

from fedgen.basics.notes import Topic
from fedgen.evaluation.metric_names import PERSONALISED, MetricName, in_words
from fedgen.files.keys import get
from fedgen.server.compare.runs import Run
from fedgen.server.formatting import join_words, upper_first

SHARED_WEIGHTS = Topic.INITIAL_WEIGHTS.warning(
    "the seeds share their initial weights, so the spread may be too small; to vary them, pass as model.name a class "
    "or function that draws new weights, instead of an instance"
)


def describe_scoring(runs: Sequence[Run], metrics: Sequence[str]) -> list[str]:
    """Say which model was scored on which samples, unless there is only a global model and a common test set."""
    names = [name for name in map(MetricName.of, metrics) if name.split == "test"]
    is_personalised = any(run.is_personalised for run in runs)
    is_gossip = any(get(run.config, "federation.mode") == "gossip" for run in runs)
    sentences = []
    if any(name.of_clients for name in names):
        own = "Each client's own model (the global one if it has none) is scored on its own test set"
        scored = own if is_personalised or is_gossip else "The global model is scored on each client's own test set"
        means = [in_words(str(name)) for name in names if name.statistic == "client"]
        sentences.append(f"{scored}, and {means[0]} is the unweighted mean." if means else f"{scored}.")
        if any(run.is_usable and not any(MetricName.of(name).of_clients for name in run.metrics) for run in runs):
            sentences.append("A row whose clients have no test sets of their own has a dash there.")
    on_common_test_set = [str(name) for name in names if not name.statistic.startswith("client")]
    common = [name for name in on_common_test_set if any(name in run.points for run in runs)]
    if common and is_personalised:
        is_local = any(get(run.config, "training.method.name") == "local" for run in runs)
        model = "the global model"
        if is_local or is_gossip:
            model += ", or without one the mean over the clients' models,"
        is_scored = any(PERSONALISED in run.metrics for run in runs)
        hint = "" if is_scored else "; data.client_test would score the personalised models"
        sentences.append(f"{upper_first(join_words(map(in_words, common)))}: {model} on the common test set{hint}.")
    return sentences


def share_initial_weights(runs: Sequence[Run]) -> bool:
    """Return whether runs that differ only in their seeds all began with the same weights."""
    seeds = {run.seed for run in runs if run.initial_weights}
    return len(seeds) > 1 and len({run.initial_weights for run in runs if run.initial_weights}) == 1


def weaknesses_of(runs: Sequence[Run]) -> list[str]:
    """Return a clause for each weakness of some runs that differ only in their seeds, for a caption."""
    unused = dict.fromkeys(note for run in runs for note in run.unused)
    return [SHARED_WEIGHTS, *unused] if share_initial_weights(runs) else [*unused]
