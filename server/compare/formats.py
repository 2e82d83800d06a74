"""Writes a table of runs as text, CSV, Markdown or LaTeX."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Callable, Mapping

from fedgen.files import delimited
from fedgen.server.compare.caveats import caveats_of, with_other_warnings
from fedgen.server.compare.expanded import automatic_value, differing_automatic_keys, with_expanded_settings
from fedgen.server.compare.labels import label_of
from fedgen.server.compare.notes import reason_of, remarks, states_in
from fedgen.server.compare.run_rows import run_rows
from fedgen.server.compare.runs import factor_in_files
from fedgen.server.compare.table import SPREADS, Estimate, RunTable, Spread, all_runs
from fedgen.server.words import align_columns, is_share, markdown, metric_label, printable

SPECIAL = {
    "\\": r"\textbackslash{}", "&": r"\&", "%": r"\%", "$": r"\$", "#": r"\#", "_": r"\_", "{": r"\{", "}": r"\}",
    "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "±": r"$\pm$",
    "<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}", "[": "{[}", "*": "{*}",
    "≤": r"$\leq$", "≥": r"$\geq$", "×": r"$\times$", "≈": r"$\approx$", "∞": r"$\infty$", "→": r"$\to$",
    "α": r"$\alpha$", "β": r"$\beta$", "γ": r"$\gamma$", "δ": r"$\delta$", "ε": r"$\varepsilon$", "ζ": r"$\zeta$",
    "η": r"$\eta$", "θ": r"$\theta$", "κ": r"$\kappa$", "λ": r"$\lambda$", "μ": r"$\mu$", "ν": r"$\nu$",
    "ξ": r"$\xi$", "π": r"$\pi$", "ρ": r"$\rho$", "σ": r"$\sigma$", "τ": r"$\tau$", "φ": r"$\varphi$",
    "χ": r"$\chi$", "ψ": r"$\psi$", "ω": r"$\omega$", "Γ": r"$\Gamma$", "Δ": r"$\Delta$", "Θ": r"$\Theta$",
    "Λ": r"$\Lambda$", "Ξ": r"$\Xi$", "Π": r"$\Pi$", "Σ": r"$\Sigma$", "Φ": r"$\Phi$", "Ψ": r"$\Psi$",
    "Ω": r"$\Omega$", "µ": r"$\mu$", "ϵ": r"$\epsilon$", "ϕ": r"$\phi$", "−": "$-$",
}  # fmt: skip


def cell(metric: str, estimate: Estimate | None, spread: Spread = "deviation") -> str:
    """Format a mean and its spread for display. Fractions are shown as percentages.

    >>> cell("accuracy", Estimate((0.8, 0.82), 0.81, 0.80, 0.82)), cell("loss", Estimate((1.25,), 1.25, 1.25, 1.25))
    ('81.00 ± 1.00', '1.25')
    """
    if estimate is None:
        return "-"
    factor = 100 if is_share(metric) else 1
    mean, low, high = (factor * value for value in (estimate.mean, estimate.low, estimate.high))
    form = ".2f" if is_share(metric) else ".0f" if metric.endswith(("_to_target", "_MB")) and mean >= 1000 else ".4g"
    if len(estimate.values) == 1:
        return f"{mean:{form}}"
    if spread == "deviation":
        return f"{mean:{form}} ± {high - mean:{form}}"
    return f"{mean:{form}} [{low:{form}}, {high:{form}}]"


def heads(table: RunTable) -> list[str]:
    """Return the column headings. There is a column of remarks only if some row has one."""
    metrics = [metric_label(metric) for metric in table.metrics]
    remarks = ["remark"] if any(row.remark for row in table.rows) else []
    return [*map(printable, table.heads.values()), *metrics, "runs", *remarks]


def cells(table: RunTable) -> list[list[str]]:
    lines = []
    width = len(heads(table))
    for row in table.rows:
        metrics = [cell(metric, row.estimates.get(metric), table.spread) for metric in table.metrics]
        counted = sum(run.is_usable for run in row.runs)
        lines.append([*map(printable, row.names), *metrics, str(counted), row.remark_in_words][:width])
    return lines


def as_text(table: RunTable) -> str:
    return "\n".join([as_lines(table), *remarks(table), ""])


def as_lines(table: RunTable) -> str:
    return align_columns([heads(table), *cells(table)], len(table.names)) + "\n"


def as_csv(table: RunTable) -> str:
    """Write mean, low and high of every metric as CSV. New columns come last, for programs that read these tables."""
    numbers = [f"{metric}{part}" for metric in table.metrics for part in ("", "_low", "_high")]
    labels_by_run = {
        id(run): each.labels for run, each in zip(table.runs, with_expanded_settings(table.runs), strict=True)
    }
    keys = dict.fromkeys(key for labels in labels_by_run.values() for key in labels)
    head = [*keys, *numbers, "runs", "remark", "state", "reason", "spread", "choice"]
    factors = {metric: factor_in_files(table.runs, metric) for metric in table.metrics}
    has_auto = any(row.auto_rules for row in table.rows)
    automatic_keys = [key for key in differing_automatic_keys(table.runs) if key not in keys]
    rows = []
    choice = " ".join(table.choice.sentences) if table.choice else ""
    for row in table.rows:
        values: list[object] = []
        for metric in table.metrics:
            found = row.estimates.get(metric)
            ends = (found.mean, found.low, found.high) if found else ()
            values += [repr(factors[metric] * value) for value in ends] or ["", "", ""]
        reasons = dict.fromkeys(filter(None, (reason_of(run) for run in row.runs if run.state != "completed")))
        about = [states_in(row.runs), "; ".join(reasons), SPREADS[table.spread], choice]
        about += ["; ".join(row.auto_rules)] if has_auto else []
        about.append(with_other_warnings(caveats_of(row.runs, table.metrics), row.runs))
        for key in automatic_keys:
            about.append("; ".join(dict.fromkeys(label_of(automatic_value(run, key)) for run in row.runs if run.begun)))
        settings = ["; ".join(dict.fromkeys(labels_by_run[id(run)][key] for run in row.runs)) for key in keys]
        rows.append([*settings, *values, sum(run.is_usable for run in row.runs), row.remark, *about])
    return delimited.as_csv([*head, *(["auto_rule"] if has_auto else []), "caveats", *automatic_keys], rows)


def runs_as_csv(table: RunTable) -> str:
    """Write one CSV line per run, including runs that failed, were refused or were not selected."""
    rows = run_rows(with_expanded_settings(all_runs(table)), table.choice)
    return delimited.as_csv(list(rows[0]), [list(row.values()) for row in rows])


def as_markdown(table: RunTable) -> str:
    lines = [heads(table), ["---"] * len(heads(table)), *cells(table)]
    escaped = [[markdown(word) for word in line] for line in lines]
    rows = "".join(f"| {' | '.join(line)} |\n" for line in escaped)
    return rows + "".join(f"\n{markdown(sentence)}\n" for sentence in remarks(table))


def as_latex(table: RunTable) -> str:
    """Write a booktabs `tabular`, with the remarks below it wrapped to its width."""
    columns = "l" * len(table.names) + "r" * (len(heads(table)) - len(table.names))
    body = [" & ".join(map(latex, line)) + r" \\" for line in cells(table)]
    head = " & ".join(map(latex, heads(table))) + r" \\"
    width = max(60, *map(len, as_lines(table).splitlines()))
    below = [line for sentence in remarks(table) for line in textwrap.wrap(sentence, width)]
    lines = [
        rf"\begin{{tabular}}{{{columns}}}",
        r"\toprule",
        head,
        r"\midrule",
        *body,
        r"\bottomrule",
        *(rf"\multicolumn{{{len(columns)}}}{{l}}{{\footnotesize {latex(line)}}} \\" for line in below),
        r"\end{tabular}",
    ]
    return "\n".join(lines) + "\n"


def latex(text: str) -> str:
    """Escape text for LaTeX, and turn opening quotation marks."""
    text = re.sub(r"""(?<![^\s(])(['"])(\S*?)\1""", r"`\2'", text)
    return "".join(SPECIAL.get(character, character) for character in text)


FORMATS: Mapping[str, Callable[[RunTable], str]] = {
    ".csv": as_csv,
    ".md": as_markdown,
    ".tex": as_latex,
    ".txt": as_text,
}
"""The function that writes a table, for each file suffix."""
