"""The pairs of features that are exempt from a criterion of tests/combinations/test_pairs.py, and why."""

DIVERGING_PAIRS = {("gaussian_residual", "optimizer.sgd")}
"""Pairs for which the learning rate of paired.py is too high. The run must say so."""

HEAD_OR_BIASES = ("subset.biases", "subset.head")
"""These train few weights of a random network, and alone reach only about 60 % in the test's 30 rounds."""

SLOW_PAIRS_BY_REASON = {
    "A peer's few weights learn from its own classes, and information from other peers arrives slowly or never.": [
        ("events", HEAD_OR_BIASES),
        ("gossip", ["subset.biases"]),
        ("method.local", HEAD_OR_BIASES),
        ("pull", HEAD_OR_BIASES),
        ("topology.line", HEAD_OR_BIASES),
        ("topology.one_peer_exponential", ["subset.biases"]),
        ("topology.ring", HEAD_OR_BIASES),
        ("topology.star", HEAD_OR_BIASES),
    ],
    "A round applies only a fraction of the coordinates, of an update that is already small or noisy.": [
        ("compression.random_k", [*HEAD_OR_BIASES, "augmentation.translate"]),
        ("compression.top_k", [*HEAD_OR_BIASES, "rule.fltrust"]),
    ],
    "A round uses or trusts only some clients, so it misses classes, and the other feature slows learning further.": [
        ("over_selection", ["subset.head"]),
        ("rule.fltrust", [*HEAD_OR_BIASES, "augmentation.translate"]),
        ("rule.foolsgold", HEAD_OR_BIASES),
        ("rule.krum", [*HEAD_OR_BIASES, "augmentation.translate"]),
    ],
    "Shifted digits of 8 x 8 pixels are a harder task, which needs more steps than the other feature allows.": [
        ("augmentation.translate", [*HEAD_OR_BIASES, "pull"]),
    ],
    "On slow links, a request and its reply take many ticks, and the test counts ticks as rounds.": [
        ("clock", ["pull"]),
    ],
}
"""Reason -> (feature, its partners). Such a pair gets more rounds, in which it must meet the same criterion."""

SLOW_PAIRS = {
    tuple(sorted((feature, partner)))
    for groups in SLOW_PAIRS_BY_REASON.values()
    for feature, partners in groups
    for partner in partners
}
