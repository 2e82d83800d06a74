"""Names that papers and other libraries use for components that are registered under another name here.

A name in `ALIASES` is accepted. A name in `ADVICE` is ambiguous or incomplete, so it is refused with a hint.
Methods such as FedAdam, which stand for several settings, are in `fedgen.settings.presets`.
"""

import re
from collections.abc import Mapping

GAN_METHODS = ("fedsyn", "servergen")
"""The methods that train a GAN."""

ALIASES: Mapping[str, Mapping[str, str]] = {
    "server_optimizer": {"fedadam": "adam", "fedyogi": "yogi", "fedadagrad": "adagrad"},
    "rule": {
        **dict.fromkeys(("fedavg", "average", "averaging"), "mean"),
        **dict.fromkeys(("cwmed", "comed", "coordinatemedian", "coordinatewisemedian"), "median"),
        **dict.fromkeys(("cwtm", "coordinatewisetrimmedmean"), "trimmed_mean"),
        **dict.fromkeys(("cclip", "centeredclipping"), "centred_clipping"),
        **dict.fromkeys(("rlr", "robustlearningrate"), "robust_lr"),
        "mkrum": "multi_krum",
        "rfa": "geometric_median",
        "majorityvote": "sign_majority",
    },
    "attack": {
        **dict.fromkeys(("lie", "littleisenough", "alittleisenough"), "alie"),
        **dict.fromkeys(("foe", "fallofempires", "innerproductmanipulation"), "ipm"),
        "distributedbackdoor": "dba",
    },
    "compression": {"lowrank": "power_sgd", "randk": "random_k"},
    "selection": {"random": "uniform", "powd": "power_of_choice"},
    "partition": {"lda": "dirichlet"},
    "topology": {"fullyconnected": "complete", "barabasialbert": "scale_free", "wattsstrogatz": "small_world"},
    "dataset": {"fmnist": "fashion_mnist"},
    "loss": {
        "ce": "cross_entropy",
        "bce": "binary_cross_entropy",
        "mse": "mean_squared_error",
        **dict.fromkeys(("mae", "l1"), "absolute_error"),
    },
    "metric": {
        "mse": "mean_squared_error",
        "mae": "absolute_error",
        "r2": "r_squared",
        "ece": "calibration_error",
        "rocauc": "auc",
    },
}
"""Kind -> normalised name -> registered name."""

HUB = "hub"
"""The component that stands for all pretrained models. Their names contain a slash, as hub names and paths do."""

CUSTOM_IMAGES = "read a folder of images with 'images'"

ADVICE: Mapping[str, Mapping[str, str]] = {
    "method": {
        "fedsgd": "FedSGD is 'sgd' with training.epochs = 1 and a training.batch_size that no client's samples exceed",
        "fedopt": "FedOpt is 'sgd' with another federation.server_optimizer; write fedadam, fedyogi or fedadagrad",
        "dpsgd": "DP-SGD is 'sgd' with privacy.epsilon and privacy.unit = \"sample\"; D-PSGD is 'sgd' with "
        "federation.mode = 'gossip'",
        "gossip": "'sgd', 'fedsyn' and 'spsa' run decentralised with federation.mode = 'gossip'",
    },
    "server_optimizer": {
        "fedavg": "FedAvg uses 'sgd'",
        "fedavgm": "FedAvgM uses 'sgd' with a momentum above 0",
    },
    "rule": {"signsgd": "the majority vote of signSGD is 'sign_majority'"},
    "attack": {
        "bitflip": "did you mean 'sign_flip'?",
        "noise": "did you mean 'gaussian'?",
        "badnets": "BadNets is 'backdoor'",
        "pgd": "the projected backdoor is 'pgd_backdoor'",
    },
    "partition": {
        "noniid": "label skew is 'dirichlet', 'classes' or 'shards'",
        "pathological": "the pathological non-IID partition of the FedAvg paper is 'shards'",
        "random": "did you mean 'iid'?",
        "uniform": "did you mean 'iid'?",
    },
    "topology": {"full": "did you mean 'complete'?", "grid": "did you mean 'torus'?"},
    "dataset": {
        "femnist": "FEMNIST is read by 'leaf', or is 'flwrlabs/femnist' on the Hugging Face Hub",
        "shakespeare": "Shakespeare is read by 'leaf'",
        "csv": "did you mean 'table'?",
        **dict.fromkeys(("emnist", "kmnist"), CUSTOM_IMAGES),
        "cifar100": f"name 'uoft-cs/cifar100' of the Hugging Face Hub, or {CUSTOM_IMAGES}",
        "tinyimagenet": f"name 'zh-plus/tiny-imagenet' of the Hugging Face Hub, or {CUSTOM_IMAGES}",
        "pacs": f"name 'flwrlabs/pacs' of the Hugging Face Hub, or {CUSTOM_IMAGES}",
        "officehome": f"name 'flwrlabs/office-home' of the Hugging Face Hub, or {CUSTOM_IMAGES}",
    },
    "loss": {"nll": "did you mean 'cross_entropy'?", "l2": "did you mean 'mean_squared_error'?"},
}
"""Kind -> normalised name -> the hint in the error message."""


def is_pretrained(name: str) -> bool:
    return ("/" in name and ":" not in name) or name == HUB


def normalise(name: str) -> str:
    """Return the name in lower case, without hyphens, underscores and spaces.

    >>> normalise("DP-FedAvg")
    'dpfedavg'
    """
    return re.sub(r"[-_ ]", "", name.casefold())


def advice_for(kind: str, name: str) -> str:
    """Return the hint for a published name that is not accepted, or "" if there is none.

    >>> advice_for("attack", "BadNets"), advice_for("rule", "flag")
    ("BadNets is 'backdoor'", '')
    """
    return ADVICE.get(kind, {}).get(normalise(name), "")
