"""Turns conversations into tokens with a model's chat template, and generated tokens back into text.

Without a template, a message begins with "System: ", "User: " or "Assistant: ", and an answer ends with the end-of-text
token. The loss covers the answers and what the template writes to end them, unless the template has `generation` tags.
A template gets a fixed date, so that a run has the same samples when it is resumed on another day.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

from fedgen.data.hub_models import settings_in
from fedgen.data.language.conversations import Conversation, Message
from fedgen.data.language.texts import PretrainedTokenizer
from fedgen.errors import SettingError

PLAIN_TEMPLATE = (
    "{% for message in messages %}{{ message['role'] | capitalize }}: {{ message['content'] }}"
    "{{ (eos_token or '') if message['role'] == 'assistant' else '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{% endif %}"
)
"""The chat template of a tokenizer that has none."""

MARKS_ANSWERS = re.compile(r"\{%-?\s*generation\s*-?%\}")
"""The tag with which a template says itself which tokens are the assistant's."""

TODAY = re.compile(r"""strftime_now\(\s*(['"])(.*?)\1\s*\)""")
"""The call with which a template writes the current date."""

FIXED_DATE = {
    **{"d": "26", "e": "26", "m": "07", "b": "Jul", "B": "July", "y": "24", "Y": "2024", "F": "2024-07-26"},
    **{"a": "Fri", "A": "Friday", "H": "12", "I": "12", "M": "00", "S": "00", "p": "PM"},
}
"""The values of strftime's codes that replace it, so that a run has the same samples on every day and in any locale."""


@dataclass(frozen=True)
class Decoding:
    """Greedy decoding of at most `max_new_tokens` tokens, which ends before any token of `stop`.

    Some generation settings, such as `stop_strings`, need the transformers `tokenizer`.
    """

    max_new_tokens: int
    stop: tuple[int, ...]
    tokenizer: Any = None


Generate = Callable[[Sequence[Sequence[int]], Decoding], list[list[int]]]
"""(the tokens of prompts, how to decode) -> the tokens that a model generates after each prompt."""


class TokenisedConversation(NamedTuple):
    """A tokenised conversation.

    tokens: The whole conversation, or only the answer for an encoder-decoder model.
    scored: For each token, whether it belongs to an answer.
    source: The input of the encoder, if there is one.
    changes: What the template or the tokenizer has done to the messages, in words.
    """

    tokens: list[int]
    scored: list[bool]
    source: Sequence[int] = ()
    changes: tuple[str, ...] = ()


class Cut(NamedTuple):
    """A conversation up to the start or the end of an answer."""

    text: str
    tokens: list[int]


@dataclass(frozen=True)
class ChatFormat:
    """A pretrained model's conversation format. `legacy` tokenises the rendered text, as older runs did."""

    tokenizer: PretrainedTokenizer
    legacy: bool = False

    @cached_property
    def template(self) -> str:
        """The tokenizer's chat template with a fixed date, or else the plain one."""
        backend = self.tokenizer.backend
        if backend.chat_template:
            return TODAY.sub(_fixed_date, backend.get_chat_template())
        begins = backend.bos_token is not None and backend("a")["input_ids"][:1] == [backend.bos_token_id]
        return "{{ bos_token }}" * (begins and not self.tokenizer.is_encoder_decoder) + PLAIN_TEMPLATE

    def prompt_tokens(self, conversation: Conversation) -> list[int]:
        """Return the tokens after which the model generates its answer."""
        messages, backend = conversation.prompt, self.tokenizer.backend
        if backend.chat_template or not self.tokenizer.is_encoder_decoder:
            return self._cut(conversation, messages, is_prompt=True).tokens
        if any(message["role"] == "assistant" for message in messages):
            text = self._render(conversation, messages, is_prompt=True)
        else:
            text = "\n\n".join(message["content"] for message in messages)
        return list(backend(text, verbose=False)["input_ids"])

    def examples(self, conversation: Conversation) -> list[TokenisedConversation]:
        """Tokenise a conversation into one example or, if its answers cannot share a sequence, one per answer."""
        parts = [*_up_to_each_answer(conversation)]
        if self.tokenizer.is_encoder_decoder:
            has_template = bool(self.tokenizer.backend.chat_template)
            texts = [self._render(each, each.prompt, is_prompt=True) for each in parts] if has_template else []
            lost = [_left_out(each.prompt, text) for each, text in zip(parts, texts, strict=False)]
            examples = [*map(self._source_and_target, parts)]
        elif MARKS_ANSWERS.search(self.template) and (marked := self._mask_by_template(conversation)):
            lost = [_left_out(conversation.messages, self._render(conversation, conversation.messages))]
            examples = [marked]
        else:
            turns = [*map(self._before_and_after, parts)]
            lost = [_left_out(each.messages, after.text) for each, (_, after) in zip(parts, turns, strict=True)]
            cuts = [cut for turn in turns for cut in turn]
            # Some templates write an earlier answer differently from the last one.
            is_shared = all(cuts[-1].text.startswith(cut.text) for cut in cuts)
            examples = [_example(cuts)] if is_shared else [*map(_example, turns)]
        changes = [f"the chat template leaves out or rewrites {role} messages" for role in sorted(set().union(*lost))]
        changes += self._misread(conversation, examples[-1])
        return [example._replace(changes=tuple(changes)) for example in examples]

    def _misread(self, conversation: Conversation, example: TokenisedConversation) -> list[str]:
        """Describe the text of messages that the tokenizer does not read as text."""
        backend, (special, unknown) = self.tokenizer.backend, self._special
        found = ["text that the tokenizer lacks becomes its unknown token"] * (
            unknown is not None and unknown in (*example.tokens, *example.source)
        )
        if special.search("\n".join(each["content"] for each in conversation.messages)):
            is_text = not (self.legacy or self.tokenizer.is_encoder_decoder)
            is_text = is_text and getattr(backend, "sanitize_control_tokens", False)
            found += ["special tokens in messages are read as control tokens, not as text"] * (not is_text)
        return found

    @cached_property
    def _special(self) -> tuple[re.Pattern[str], int | None]:
        """A pattern of the special tokens, and the unknown token unless it has another role too."""
        backend = self.tokenizer.backend
        names = [token.content for token in backend.added_tokens_decoder.values() if token.special]
        is_own = backend.unk_token_id not in (backend.eos_token_id, backend.bos_token_id)
        return re.compile("|".join(map(re.escape, names)) or "(?!)"), backend.unk_token_id if is_own else None

    def _source_and_target(self, conversation: Conversation) -> TokenisedConversation:
        backend = self.tokenizer.backend
        target = list(backend(text_target=conversation.answer, verbose=False)["input_ids"])
        if backend.eos_token_id is not None and backend.eos_token_id not in target:
            target.append(backend.eos_token_id)
        return TokenisedConversation(target, [True] * len(target), self.prompt_tokens(conversation))

    def _mask_by_template(self, conversation: Conversation) -> TokenisedConversation | None:
        """Apply the template's own mask. Return None if transformers gives that only for other tokens."""
        messages = conversation.messages
        options = {"tokenize": True, "return_dict": True, "return_assistant_tokens_mask": True}
        encoded = self._apply_template(conversation, messages, **options, tokenizer_kwargs={"verbose": False})
        tokens, scored = list(encoded["input_ids"]), [*map(bool, encoded["assistant_masks"])]
        for number in conversation.masked:
            if 0 < number < len(messages) and messages[number]["role"] == "assistant":
                cuts = (self._cut(conversation, messages[:count]).tokens for count in (number, number + 1))
                start, end = (_common_length(cut, tokens) for cut in cuts)
                scored[start:end] = [False] * (end - start)
        return (
            TokenisedConversation(tokens, scored)
            if self.legacy or tokens == self._cut(conversation, messages).tokens
            else None
        )

    def _before_and_after(self, conversation: Conversation) -> tuple[Cut, Cut]:
        """Return a conversation up to the start and up to the end of its last answer."""
        before = self._cut(conversation, conversation.prompt, is_prompt=True)
        after = self._cut(conversation, conversation.messages)
        if after.text.startswith(before.text):
            return before, after
        answer = str(conversation.answer).strip()
        start = after.text.rstrip().removesuffix(self._ending).rfind(answer)
        if start < 0:
            raise SettingError(f"{conversation.place}: the model's chat template leaves out or rewrites the answer")
        head = Cut(after.text[:start], self._tokens(after.text[:start]))
        if after.tokens != self._tokens(after.text):  # control tokens were read as text: compare with another answer
            other = {"role": "assistant", "content": "y" if answer.startswith("x") else "x"}
            head = Cut(head.text, self._cut(conversation, (*conversation.prompt, other)).tokens)
        if self.legacy or _left_out(conversation.prompt, head.text) <= _left_out(conversation.prompt, before.text):
            return head, after
        # The template writes a message only before an unanswered prompt, which is what the model gets in generation.
        tokens = after.tokens[_common_length(head.tokens, after.tokens) :]
        return before, Cut(before.text + after.text[start:], [*before.tokens, *tokens])

    def _cut(self, conversation: Conversation, messages: Sequence[Message], is_prompt: bool = False) -> Cut:
        text = self._render(conversation, messages, is_prompt)
        if self.legacy:
            return Cut(text, self._tokens(text))
        options = {"add_generation_prompt": is_prompt, "return_dict": False, "tokenizer_kwargs": {"verbose": False}}
        return Cut(text, list(self._apply_template(conversation, messages, tokenize=True, **options)))

    def _render(self, conversation: Conversation, messages: Sequence[Message], is_prompt: bool = False) -> str:
        return str(self._apply_template(conversation, messages, tokenize=False, add_generation_prompt=is_prompt))

    def _apply_template(self, conversation: Conversation, messages: Sequence[Message], **options: object) -> Any:
        try:
            return self.tokenizer.backend.apply_chat_template([*messages], chat_template=self.template, **options)
        except Exception as error:  # a template may raise anything
            raise SettingError(f"{conversation.place}: the model's chat template rejects it ({error})") from error

    def _tokens(self, text: str) -> list[int]:
        """Tokenise rendered text, which already contains the special tokens."""
        options = {"add_special_tokens": False, "return_attention_mask": False, "verbose": False}
        return list(self.tokenizer.backend(text, **options)["input_ids"])

    @cached_property
    def _ending(self) -> str:
        """The text that the template writes after an answer, or else before the next prompt, without white space."""
        if self.tokenizer.is_encoder_decoder:
            return ""
        turns = (("user", "a"), ("assistant", "qzx"), ("user", "xzq"))
        probe = Conversation("a test", tuple({"role": role, "content": text} for role, text in turns))
        for count in (2, 3):
            _, found, rest = self._render(probe, probe.messages[:count]).rpartition("qzx")
            if found and (ending := rest.partition("xzq")[0].strip()):
                return ending
        return ""

    def split_last_answer(self, tokens: list[int], start: int) -> tuple[list[int], list[int]]:
        """Return the prompt as generation has it, and the answer, of a sample whose last scored tokens begin there.

        The loss may cover a part of the generation prompt, and a finished conversation may lack its end.
        """
        header = self._generation_prompt
        places = range(max(0, start - len(header)), start + 1)
        length, place = max((_common_length(header, tokens[place:]), place) for place in places)
        if not length:
            return tokens[:start], tokens[start:]
        return [*tokens[:place], *header], tokens[max(start, place + length) :]

    @cached_property
    def _generation_prompt(self) -> list[int]:
        """The tokens that `add_generation_prompt` appends."""
        probe = Conversation("a test", ({"role": "user", "content": "a"},))
        without, whole = (self._cut(probe, probe.messages, is_prompt).tokens for is_prompt in (False, True))
        return whole[_common_length(without, whole) :]

    @cached_property
    def stop(self) -> tuple[int, ...]:
        """The tokens that end an answer: those that end a text, and the one that ends a turn."""
        backend = self.tokenizer.backend
        added = {*backend.all_special_ids, *backend.get_added_vocab().values()}
        declared = settings_in(self.tokenizer.home, "generation_config.json").get("eos_token_id")
        ends = {backend.eos_token_id, *(declared if isinstance(declared, list) else [declared])} & added
        ending = self._tokens(self._ending)
        if ending and (len(ending) == 1 or ending[0] in added):
            ends.add(ending[0])
        return tuple(sorted(ends))

    def text(self, tokens: Sequence[int], keep_unknown: bool = False) -> str:
        """Decode an answer up to its end, without special tokens other than the unknown token, if that is kept."""
        backend = self.tokenizer.backend
        end = next((place for place, token in enumerate(tokens) if token in self.stop), len(tokens))
        size = len(backend)  # the model's vocabulary may be padded
        answer = [each for each in tokens[:end] if each < size]
        shows_unknown = keep_unknown and backend.unk_token_id in answer
        if shows_unknown:
            hidden = {*backend.all_special_ids} - {backend.unk_token_id}
            answer = [each for each in answer if each not in hidden]
        text = backend.decode(answer, skip_special_tokens=not shows_unknown)
        return str(text.partition(self._ending)[0] if self._ending else text).strip()


def _fixed_date(call: re.Match[str]) -> str:
    """Return the string literal that replaces a match of `TODAY`."""
    return repr(re.sub("%-?(.)", lambda code: FIXED_DATE.get(code[1], ""), call[2]))


def _up_to_each_answer(conversation: Conversation) -> Iterator[Conversation]:
    for number, message in enumerate(conversation.messages):
        if number and message["role"] == "assistant" and number not in conversation.masked:
            yield replace(conversation, messages=conversation.messages[: number + 1])


def _left_out(messages: Sequence[Message], text: str) -> set[str]:
    """Return the roles of the messages whose content is not in a text, apart from white space."""
    text = "".join(text.split())
    return {each["role"] for each in messages if "".join(each["content"].split()) not in text}


def _example(cuts: Sequence[Cut]) -> TokenisedConversation:
    """Mark the answers, given the tokens up to the start and up to the end of each.

    A token that merges the end of a prompt with the start of its answer belongs to the answer.
    """
    whole = cuts[-1].tokens
    scored = [False] * len(whole)
    ends = [_common_length(cut.tokens, whole) for cut in cuts]
    for start, end in zip(ends[::2], ends[1::2], strict=True):
        scored[start:end] = [True] * (end - start)
    return TokenisedConversation(whole, scored)


def _common_length(prefix: list[int], whole: list[int]) -> int:
    length = min(len(prefix), len(whole))
    while prefix[:length] != whole[:length]:
        length -= 1
    return length
