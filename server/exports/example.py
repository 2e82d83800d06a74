"""Writes the example program of a model card, which predicts with the exported folder."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from fedgen.contracts.intake import InputReader
from fedgen.data.embedded.embeddings import EncodedInputReader
from fedgen.data.hub_models import COMMIT
from fedgen.data.intake import ArrayInputReader
from fedgen.data.language.prompts import Prompts
from fedgen.data.language.text_pairs import TokenPairs
from fedgen.data.language.texts import Embedded, PretrainedTokenizer, Tokens
from fedgen.data.language.token_intake import TokenInputReader
from fedgen.data.preparation import Preparation
from fedgen.data.vision.image_decoding import ImageInputReader
from fedgen.server.exports.standalone import LEARNED
from fedgen.server.formatting import markdown, printable

ALONE = "neither fedgen nor the training data"
LOAD = "from model import load\n\nmodel = load()\n"
TOKENIZER = f'from transformers import AutoTokenizer\n{LOAD}tokenizer = AutoTokenizer.from_pretrained(".")\n'


@dataclass(frozen=True)
class ExampleProgram:
    """A program, and what it needs besides torch."""

    code: str
    needs: str = f"and {ALONE}"


def example_of(preparation: Preparation, schema: Mapping[str, Any]) -> ExampleProgram:
    """Write the example for a model with this preparation. `schema` is a table's columns.json."""
    intake = preparation.intake
    if isinstance(intake, Prompts | TokenInputReader):
        tokens = f"x = torch.ones(1, {', '.join(map(str, preparation.shape))}, dtype=torch.int64)  # tokens\n"
        return ExampleProgram(f"import torch\n{LOAD}{tokens}print(model.predict(x))\n")
    if isinstance(intake, Tokens) and not intake.learned and isinstance(intake.built(), PretrainedTokenizer):
        return ExampleProgram(_tokenising(intake), f"`transformers` for its tokenizer, and {ALONE}")
    if isinstance(intake, Embedded) and COMMIT.fullmatch(revision := str(intake.parameters.get("revision"))):
        encoder = f"encoder = SentenceTransformer({intake.encoder!r}, revision={revision!r})\n"
        predict = 'print(model.predict(["a text"], encoder.encode))\n'
        code = f"from sentence_transformers import SentenceTransformer\n{LOAD}{encoder}{predict}"
        return ExampleProgram(code, f"`sentence-transformers` for its encoder, and {ALONE}")
    samples = _samples(intake, schema)
    imports = "import torch\n" if samples.startswith("torch") else ""
    if part := _missing_part(intake):
        code = f'{imports}import fedgen\n\nprint(fedgen.predict(".", {samples}).table())\n'
        return ExampleProgram(code, f"and fedgen for {markdown(printable(repr(part)))}, which prepares its samples")
    return ExampleProgram(f"{imports}{LOAD}print(model.predict({samples}))\n")


def _tokenising(intake: Tokens) -> str:
    if not isinstance(intake, TokenPairs):
        return f'{TOKENIZER}print(model.predict(["a text"], lambda texts: tokenizer(texts)["input_ids"]))\n'
    return (
        f"import torch\n{TOKENIZER}"
        'pair = tokenizer("a text", "another text", truncation=True, padding="max_length")\n'
        f'token_types = pair.get("token_type_ids", [0] * {intake.length})\n'
        'print(model.predict(torch.tensor([[pair["input_ids"], token_types]])))\n'
    )


def _missing_part(intake: InputReader) -> str:
    """Return the name of the encoder or tokenizer if model.py cannot compute it; else ""."""
    if not isinstance(intake, Tokens | Embedded | EncodedInputReader):
        return ""
    name = intake.tokenizer if isinstance(intake, Tokens) else intake.encoder
    return "" if name in LEARNED and not isinstance(intake, Embedded) and intake.learned else name


def _samples(intake: InputReader, schema: Mapping[str, Any]) -> str:
    if isinstance(intake, EncodedInputReader):
        return _samples(intake.inner, schema)
    if row := intake.example_row(schema):
        return json.dumps([row], ensure_ascii=False)
    if isinstance(intake, ImageInputReader | ArrayInputReader):
        dtype = ", dtype=torch.int64" if isinstance(intake, ArrayInputReader) and intake.whole_numbers else ""
        return f"torch.zeros(1, {', '.join(map(str, intake.shape))}{dtype})"
    return '["a text"]'
