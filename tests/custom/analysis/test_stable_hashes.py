"""References and variables leave out what cannot affect a result, and nothing else."""

import pickle
from argparse import Namespace
from dataclasses import dataclass
from functools import partial

import pytest
import torch

from fedgen import Experiment, run
from fedgen.custom.analysis.fingerprint import fingerprint
from fedgen.custom.analysis.variable_hashes import variables_read_by

READ_ONLY_SCALE = {
    "global": "held = lambda x: args.scale * x",
    "closure": "def main(args):\n    return lambda x: args.scale * x\nheld = main(args)",
    "nested": "def main(args):\n    return lambda xs: [args.scale * x for x in xs]\nheld = main(args)",
    "dictionary": "def main(config):\n    return lambda x: config['scale'] * x\nheld = main(dict(vars(args)))",
    "default": "held = lambda x, options=args: options.scale * x",
    "partial": "def rule(x, options):\n    return options.scale * x\nheld = partial(rule, options=args)",
    "positional": "def rule(options, x):\n    return x * options.scale\nheld = partial(rule, args)",
    "class": "class Net:\n    def __init__(self, given):\n        self.a = given.scale\nheld = partial(Net, args)",
    "helper": "def rule(x, options):\n    return options.scale * x\nheld = lambda x: rule(abs(x), args)",
    "keyword": "def rule(x, own):\n    return own.scale\nheld = (lambda a: lambda x: rule(own=a, x=x))(args)",
    "constructor": "class Net:\n    def __init__(self, given):\n        self.a = given.scale\nheld = lambda: Net(args)",
    "recursion": "def rule(own, n):\n    return rule(own, n) if n else own.scale\nheld = partial(rule, args)",
    "getattr": "held = lambda x: x * getattr(args, 'scale', 1) * getattr(args, 'absent', -1)",
    "get": "config = dict(vars(args))\nheld = lambda x: x * config.get('scale') * config.get('absent', x)",
    "get in a helper": "def rule(own):\n    return own.get('scale', 1)\nheld = partial(rule, dict(vars(args)))",
}
READ_ALL = {
    "computed name": "held = lambda x: getattr(args, f'scale{x}')",
    "variable name": "held = lambda scale: getattr(args, scale)",
    "either key": "config = dict(vars(args))\nheld = lambda x: config.get('seeds' if x else 'scale')",
    "as the default": "held = lambda: getattr(args, 'scale', args)",
    "attribute of the class": "held = lambda: getattr(args, '__dict__')",
    "returned": "def same(own):\n    return own.scale, own\nheld = lambda: same(args)[1].seeds",
    "passed twice": "def rule(a, b):\n    return a.scale, b\nheld = lambda: rule(args, args)",
    "either": "def rule(a):\n    return a.scale\nheld = lambda x: (print if x else rule)(args)",
    "within a list": "def rule(a):\n    return a.scale\nheld = lambda: rule([args])",
    "passed on": "def main(args):\n    return lambda: print(args.scale, args)\nheld = main(args)",
    "stored": "class Net:\n    def __init__(self, own):\n        self.a = own.scale, own\nheld = partial(Net, args)",
    "keywords": "def rule(**given):\n    return given['options'].scale\nheld = partial(rule, options=args)",
    "locals": "held = partial(lambda options: (options.scale, locals()), args)",
}


def hashes(value):
    return fingerprint(value).stable, variables_read_by({"held": value}).hashes


def define(source, **options):
    namespace = {"__name__": "__main__", "partial": partial, "args": Namespace(**{"scale": 1, "seeds": 2} | options)}
    exec(source, namespace)
    return namespace["held"]


@pytest.mark.parametrize("kind", READ_ONLY_SCALE | READ_ALL)
def test_a_function_depends_on_the_options_that_it_reads(kind):
    source = (READ_ONLY_SCALE | READ_ALL)[kind]
    before, more_seeds, scaled = (hashes(define(source, **each)) for each in ({}, {"seeds": 3}, {"scale": 2}))
    for position in range(2):
        assert before[position] != scaled[position]
        assert (before[position] == more_seeds[position]) == (kind in READ_ONLY_SCALE)


@pytest.mark.parametrize("kind", ["getattr", "get"])
def test_a_function_depends_on_the_absence_of_an_optional_field(kind):
    absent, present = (hashes(define(READ_ONLY_SCALE[kind], **each)) for each in ({}, {"absent": None}))
    assert absent[0] != present[0]
    assert absent[1] != present[1]


def test_a_reference_ignores_the_text_of_a_docstring():
    def reference(docstring, result):
        return fingerprint(define(f"def f(x):\n    {docstring!r}\n    return {result!r}\nheld = partial(f, 1)")).stable

    assert reference("One.", "a") == reference("Two.", "a") != reference("Two.", "b")
    assert reference("a", "a") != reference("b", "b")


def new_tokenizer(kind, words=("tap", "road")):
    transformers = pytest.importorskip("transformers", reason='pip install ".[hub]" runs this test')
    import tokenizers

    vocabulary = {word: number for number, word in enumerate(["<pad>", "<unk>", *words])}
    special = {"pad_token": "<pad>", "unk_token": "<unk>", "model_max_length": 3}
    if kind == "python":

        class Words(transformers.PreTrainedTokenizer):
            def __init__(self, vocabulary):
                self.words, self.cache = vocabulary, {}
                super().__init__(**special)

            vocab_size = property(lambda self: len(self.words))

            def get_vocab(self):
                return self.words | self.added_tokens_encoder

            def _tokenize(self, text):
                return self.cache.setdefault(text, text.split())

            def _convert_token_to_id(self, token):
                return self.words.get(token, 1)

        return Words(vocabulary)
    backend = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "<unk>"))
    backend.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()

    class Subclass(transformers.PreTrainedTokenizerFast):
        pass

    return (Subclass if kind == "subclass" else transformers.PreTrainedTokenizerFast)(
        tokenizer_object=backend, **special
    )


@dataclass
class Texts(torch.utils.data.Dataset):
    tokenizer: object

    def __len__(self):
        return 2

    def __getitem__(self, index):
        return self.tokenizer("tap road", padding="max_length", max_length=3).input_ids


def holders(tokenizer):
    import transformers

    namespace = {"__name__": "__main__", "tokenizer": tokenizer}
    processor = transformers.Wav2Vec2Processor(transformers.Wav2Vec2FeatureExtractor(), tokenizer)
    return [
        transformers.DataCollatorWithPadding(tokenizer),
        partial(tokenizer, padding=True),
        tokenizer.pad,
        lambda texts: tokenizer(texts),
        eval("lambda texts: tokenizer(texts)", namespace),
        processor,
    ]


@pytest.mark.needs("hub")
@pytest.mark.parametrize("kind", ["fast", "subclass", "python"])
def test_a_tokenizer_counts_by_its_vocabulary_and_settings(kind):
    tokenizer = new_tokenizer(kind)
    before = [*map(hashes, holders(tokenizer))]
    of_data = fingerprint([Texts(tokenizer), tokenizer], is_data=True).stable
    exact = fingerprint(tokenizer).exact
    tokenizer("tap road tap road")
    tokenizer(["tap", "road road"], padding=True, truncation=True, max_length=2, split_special_tokens=True)
    assert fingerprint(tokenizer).exact != exact
    assert [*map(hashes, holders(tokenizer))] == before
    assert fingerprint([Texts(tokenizer), tokenizer], is_data=True).stable == of_data
    if kind == "fast":
        assert hashes(pickle.loads(pickle.dumps(tokenizer))) == hashes(tokenizer)

    changed = [new_tokenizer(kind, words=("road", "tap")), *(new_tokenizer(kind) for _ in range(4))]
    changed[1].chat_template = "{{ messages }}"
    changed[2].padding_side = "left"
    changed[3].add_tokens(["pipe"])
    changed[4].pad_token = "<unk>"
    for other in changed:
        for old, new in zip(before, map(hashes, holders(other)), strict=True):
            assert old[0] != new[0]
            assert old[1] != new[1]


@pytest.mark.needs("hub")
def test_a_run_that_calls_a_tokenizer_starts_again_and_resumes(tmp_path):
    def new_experiment(rounds):
        tokenizer = new_tokenizer("fast")

        def rule(updates):
            return updates.mean(0) / len(tokenizer("tap road tap", truncation=True, max_length=2).input_ids)

        tables = {"data": {"clients": 2}, "model": {"name": "logistic"}, "training": {"steps": 1}}
        tables |= {"runtime": {"backend": "serial"}, "tracking": {"report": False}}
        return Experiment(**tables, aggregation={"rule": rule}, federation={"rounds": rounds, "cohort": 1.0})

    experiment = new_experiment(rounds=1)
    assert run(experiment, tmp_path / "first").sha256 == run(experiment, tmp_path / "second").sha256
    resumed = run(new_experiment(rounds=2), tmp_path / "second", resume=True)
    assert not [warning for warning in resumed.warnings if "cannot be checked" in warning]
