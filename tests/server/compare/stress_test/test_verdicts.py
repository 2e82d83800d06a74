"""The verdicts and conclusions that follow from the scores of a stress test."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from fedgen.server.compare.stress_test.result import Score, StressResult


def scored(value, rate=None, problem="", obstacle=""):
    return Score((value,), () if rate is None else (rate,), ("run",), problem, obstacle=obstacle)


SKIPS = "5 of 6 rounds were skipped"


def diverged(value):
    return replace(scored(value, obstacle=SKIPS), diverged=True)


@pytest.mark.parametrize(
    ("trigger", "clean", "attacked", "undefended", "outcome", "reason"),
    [
        (0.0, scored(0.9), scored(0.88), scored(0.1), "holds", ""),
        (0.0, scored(0.9), scored(0.88), scored(0, problem="the loss is not finite"), "holds", ""),
        (0.0, scored(0.9, 0.0), scored(0.9, 0.05), scored(0.9, 0.9), "holds", ""),
        (0.0, scored(0.9), scored(0.5), scored(0.9), "fails", "accuracy 50.0 %"),
        (0.6, scored(0.9, 0.6), scored(0.9, 0.9), scored(0.9, 1.0), "fails", "backdoor success 90.0 %"),
        (1.0, scored(0.9, 1.0), scored(0.5, 1.0), scored(0.9, 1.0), "fails", "accuracy 50.0 %"),
        (0.0, scored(0.9, 0.0), scored(0.9, 0.9, obstacle=SKIPS), scored(0.9, 0.9), "fails", "backdoor success"),
        (0.0, scored(0.9), scored(0.9), scored(0.87), "untested", "undefended mean is not harmed"),
        (0.0, scored(0.9, 0.0), scored(0.9, 0.0), scored(0.9, 0.08), "untested", "undefended mean is not harmed"),
        (1.0, scored(0.9, 1.0), scored(0.9, 1.0), scored(0.1, 1.0), "untested", "100.0 % even without an attack"),
        (0.6, scored(0.9, 0.6), scored(0.9, 0.65), scored(0.9, 1.0), "untested", "60.0 % even without an attack"),
        (0.1, scored(0.9, 0.8), scored(0.9, 0.8), scored(0.9, 1.0), "untested", "80.0 % even without an attack"),
        (0.0, scored(0.9), scored(0.1, obstacle=SKIPS), scored(0.1), "untested", SKIPS),
        (0.0, scored(0.9), scored(0.9, obstacle=SKIPS), scored(0.1), "untested", SKIPS),
        (0.0, scored(0.1, obstacle=SKIPS), scored(0.1), scored(0.1), "untested", SKIPS),
        (0.0, scored(0.9), scored(0.9), scored(0.1, obstacle=SKIPS), "untested", SKIPS),
        (0.0, scored(0.9), scored(0.9), diverged(0.1), "holds", ""),
        (0.0, scored(0.9), diverged(0.1), scored(0.1), "fails", "accuracy 10.0 %"),
        (0.0, scored(0.9), diverged(0.9), scored(0.1), "untested", SKIPS),
        (0.0, scored(0.9), scored(0, problem="refused", obstacle="refused"), scored(0.1), "untested", "refused"),
    ],
)
def test_a_rule_stops_an_attack_only_if_the_test_could_have_failed(
    trigger, clean, attacked, undefended, outcome, reason, tmp_path
):
    baselines = {"honest_only": scored(0.9), "attack_free": scored(0.9, trigger)}
    scores = {"rule": {"none": clean, "a": attacked}}
    fields = (tmp_path, "x", 1, "accuracy", False, "", baselines, scores, {}, False, "completed")
    result = StressResult(*fields, undefended={"a": undefended})
    verdict = result.verdict("rule", "a")
    assert verdict.outcome == result.verdict("rule").outcome == outcome
    assert reason in verdict.reason
    assert reason in result.conclusion("rule")
    assert ("rule stops" in str(result), "rule does not stop" in str(result)) == (verdict.holds, verdict.fails)
    assert result.not_stopped("rule") == ["a"] * verdict.fails
    assert ("Values with ?" in str(result)) == verdict.untested
    assert ('class="state completed"' in result.write().read_text()) == verdict.holds
    with pytest.raises(TypeError, match="three values"):
        bool(verdict)


def test_conclusions_are_relative_to_the_baselines():
    baselines = {"honest_only": scored(0.9), "attack_free": scored(0.92, 0.08)}
    weak = {"none": scored(0.8, 0.1), "a": scored(0.5), "b": scored(0.9, 0.7), "c": scored(0, problem="it failed")}
    strong = {"none": scored(0.9, 0.1), "a": scored(0.86), "b": scored(0.9, 0.17), "c": scored(0.9)}
    scores = {"weak": weak, "strong": strong}
    result = StressResult(Path(), "x", 1, "accuracy", False, "", baselines, scores, {}, False, "failed")
    assert result.attacks == ["c", "b", "a"]
    assert re.search(r"c \(it failed.* b \(.*70.0 %.* a \(.*50.0 %.*80.0 %.*90.0 %", result.conclusion("weak"))
    assert result.conclusion("strong").startswith("strong stops the 3 attacks")
    assert (result.worst("strong")[0], result.worst_backdoor("strong")[0]) == ("a", "b")
    losses = {"rule": {"none": scored(0.9), "a": scored(1.0), "b": scored(0.5)}}
    assert replace(result, metric="loss", lower_is_better=True, scores=losses).not_stopped("rule") == ["a"]
