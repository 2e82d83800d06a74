"""The pieces of LaTeX that all tables share."""

import re
import textwrap
from collections.abc import Iterable, Sequence

LETTER, GAP = 4.7, 12.0
"""The widths in points of a 10-point letter, and of the gap between two table columns."""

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


def latex(text: str) -> str:
    """Escape text for LaTeX, and turn opening quotation marks."""
    text = re.sub(r"""(?<![^\s(])(['"])(\S*?)\1""", r"`\2'", text)
    return "".join(SPECIAL.get(character, character) for character in text)


def superscript(marks: str) -> str:
    return rf"\textsuperscript{{{marks}}}" if marks else ""


def latex_row(cells: Iterable[str]) -> str:
    return " & ".join(cells) + r" \\"


def multicolumn(span: int, alignment: str, text: str) -> str:
    return rf"\multicolumn{{{span}}}{{{alignment}}}{{{text}}}"


def note_rows(notes: Sequence[str], span: int, letters: int) -> list[str]:
    """Return the last rows of a `tabular` of `span` columns, with the notes wrapped to its width in `letters`."""
    lines = [line for note in notes for line in textwrap.wrap(note, max(60, letters))]
    return [latex_row([multicolumn(span, "l", rf"\footnotesize {latex(line)}")]) for line in lines]


def table_float(body: Sequence[str], caption: str, label: str, footnotes: Sequence[str], is_wide: bool) -> list[str]:
    """Put a `tabular` into a `table`, or into a `table*` if it is wide. The `caption` is already escaped."""
    environment = "table*" if is_wide else "table"
    lines = [rf"\begin{{{environment}}}[t]", r"\centering", rf"\caption{{{caption}}}", rf"\label{{tab:{label}}}"]
    lines += [r"\smallskip", *body]
    if footnotes:
        lines += [r"\par\smallskip", r"\parbox{\linewidth}{\footnotesize\raggedright", *map(latex, footnotes), "}"]
    return [*lines, rf"\end{{{environment}}}"]


def column_width(texts: Iterable[str]) -> float:
    """Estimate the width of a column in points."""
    return GAP + LETTER * max(map(len, texts))
