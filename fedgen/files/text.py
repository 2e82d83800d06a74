"""Reads text files, detecting their encoding."""

from __future__ import annotations

import codecs
import gzip
import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from fedgen.errors import SettingError
from fedgen.files.shared.outages import with_retries

MOST_BYTES = 1 << 30
"""The maximum size of a text file, also after decompression."""

GZIP = b"\x1f\x8b"

MARKS = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32",  # before UTF-16, as it begins alike
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
"""The encoding of each byte order mark. The UTF-16 and UTF-32 codecs read the byte order from it."""

AS_TABLE = "save it as .xlsx or CSV"

OTHERS = {
    rb"PK\x03\x04.{26}mimetypeapplication/vnd\.oasis\.opendocument": f"a document of LibreOffice; {AS_TABLE}",
    rb"PK\x03\x04": "a workbook or an archive; name a workbook .xlsx, or save it as CSV",
    rb"\xd0\xcf\x11\xe0": f"a workbook of an old Excel, or one with a password; {AS_TABLE} without one",
    rb"PAR1": "a Parquet file; name it .parquet",
    rb"\x80[\x02-\x05]": "a pickle, which is never read, as it can run code",
    rb"\x93NUMPY": "an array of NumPy, not text",
    rb"%PDF": f"a PDF document; {AS_TABLE}",
}
"""The signatures of binary formats, each with its description and remedy."""

PAGES = {
    **{f"cp{number}": f"Windows-{number}" for number in range(1250, 1259)},
    "cp874": "Windows-874 (Thai)",
    "cp932": "Windows-932 (Japanese)",
    "cp949": "Windows-949 (Korean)",
    "big5hkscs": "Big5 (Chinese)",
    "gb18030": "GB 18030 (Chinese)",
    "euc_jis_2004": "EUC-JP (Japanese)",
}
"""Code pages that Windows and its programs write, by the names that Python has for them."""

ASIAN = {"cp932", "cp949", "big5hkscs", "gb18030", "euc_jis_2004"}
"""The multi-byte code pages."""

INSIDE = re.compile(r"[A-Za-z][^\x00-\x7f][a-z]")
"""An accent in a word, and not a character of several bytes, which seldom stands there."""

WESTERN = re.compile(
    "[\x00-\x7fàâäãåáæçèéêëìîïíñòôöõóøœßùûüúÿÀÂÄÃÅÁÆÇÈÉÊËÎÏÍÑÒÔÖÕÓØŒÙÛÜÚ€£§°µ²³·¿¡«»\u2013\u2014\u2018\u2019\u201c\u201d…ªº©®™\u00b4\u00a0]*"
)
"""The characters of Western European texts in code page 1252."""

FAINT = 0.017
"""Below this, the evidence for a code page is too weak to prefer another one to 1252."""

NEARLY = 0.6
"""The confidence, relative to the best, from which another code page makes an Asian one ambiguous."""

BYTES_FOR_ENCODING = 1 << 17
"""The number of bytes from which a code page is inferred."""


@dataclass(frozen=True)
class DecodedText:
    """A file's text, with a remark if its encoding was guessed. `marked`: a spreadsheet needs a BOM for it in UTF-8."""

    content: str
    remark: str = ""
    marked: bool = False


def read_text(path: str | Path) -> DecodedText:
    """Read a text file in Unicode or a detected code page, optionally gzipped. Errors name the cause and line."""
    path = Path(path)
    raw = _bytes(path)
    for start, what in OTHERS.items():
        if re.match(start, raw, re.DOTALL):
            raise SettingError(f"{path} is {what}")
    encoding = next((name for mark, name in MARKS.items() if raw.startswith(mark)), None) or _detect_utf16(raw)
    try:
        return DecodedText(_plain(raw.decode(encoding or "utf-8"), path), marked=encoding is not None)
    except UnicodeDecodeError as error:
        if encoding is not None:
            raise SettingError(
                f"{path} begins as {encoding.upper()}, and is no {encoding.upper()} from byte {error.start} on; it may "
                "be cut off: save it again"
            ) from error
        _refuse_strays(raw, path)
        content, page = _decode_code_page(raw, path)
    return DecodedText(
        _plain(content, path),
        f"{path.name} is not UTF-8, and read as {PAGES[page]} ({_example(raw, page)!r}); save it as UTF-8 where that "
        "is wrong",
        marked=True,
    )


def encoding_of(start: bytes, path: Path) -> str:
    """Detect a file's encoding from its first bytes, as `read_text` does from all of them."""
    marked = next((name for mark, name in MARKS.items() if start.startswith(mark)), None) or _detect_utf16(start)
    if marked is not None:
        return marked
    try:
        codecs.getincrementaldecoder("utf-8")().decode(start)
    except UnicodeDecodeError:
        return _decode_code_page(start[: start.rfind(b"\n") + 1] or start, path)[1]
    return "utf-8"


def _bytes(path: Path) -> bytes:
    def read() -> bytes:
        with path.open("rb") as file:
            raw = file.read(MOST_BYTES + 1)
        if not raw.startswith(GZIP):
            return raw
        with gzip.open(path) as packed:
            return packed.read(MOST_BYTES + 1)

    try:
        raw = with_retries(read)
    except FileNotFoundError as error:
        raise SettingError(f"{path} does not exist") from error
    except (OSError, EOFError, zlib.error) as error:
        raise SettingError(f"{path} cannot be read ({type(error).__name__}: {error})") from error
    if len(raw) > MOST_BYTES:
        raise SettingError(
            f"{path} holds more than {MOST_BYTES >> 30} GiB of text, which is all that is read; save it as Parquet or "
            ".npz, or in parts"
        )
    return raw


def _detect_utf16(raw: bytes) -> str | None:
    """Detect UTF-16 without a byte order mark, in which about every other byte is 0."""
    start = raw[:4096]
    if not start.count(0) > len(start) / 4:
        return None
    return "utf-16-le" if start[1::2].count(0) > start[::2].count(0) else "utf-16-be"


def _plain(content: str, path: Path) -> str:
    """Remove the byte order mark, and the NUL characters with which some programs pad cells."""
    zeros = content.count("\0")
    if zeros > len(content) / 10:
        raise SettingError(f"{path} is not text, but binary data; expected a text file")
    return content.replace("\0", "").removeprefix("\ufeff")


def _refuse_strays(raw: bytes, path: Path) -> None:
    """Raise SettingError if the text is UTF-8 except for a few stray bytes."""
    content = raw.decode("utf-8", "surrogateescape")
    strays = len(re.findall("[\udc80-\udcff]", content))
    letters = sum(byte >= 0xC0 for byte in raw) - strays
    if letters < 2 * strays:
        return
    place = next(re.finditer("[\udc80-\udcff]", content)).start()
    line = 1 + len(re.findall("\r\n|\r|\n", content[:place]))
    around = content[max(0, place - 15) : place].splitlines()[-1:] + content[place : place + 15].splitlines()[:1]
    shown = re.sub("[\udc80-\udcff]", "?", "".join(around))
    raise SettingError(
        f"{path}, line {line}: the text is UTF-8, but for the byte 0x{ord(content[place]) - 0xDC00:02x} in {shown!r}; "
        "type that letter again, and save the file as UTF-8"
    )


def _decode_code_page(raw: bytes, path: Path) -> tuple[str, str]:
    """Detect the code page and return (text, code page). Raises SettingError if it is ambiguous or none fits."""
    import chardet

    # Only cells with bytes beyond ASCII tell code pages apart, so the detector sees just these, each once.
    words = dict.fromkeys(cell for cell in re.split(rb"[\r\n,;\t|\"]", raw) if not cell.isascii())
    guesses = chardet.detect_all(
        b"\n".join(words)[:BYTES_FOR_ENCODING], ignore_threshold=True, include_encodings=PAGES, compat_names=False
    )

    # Keep the guesses that decode the whole file, as {code page: (text, confidence)} with the most confident first.
    read: dict[str, tuple[str, float]] = {}
    for guess in guesses:
        page = str(guess["encoding"])
        try:
            content = raw.decode(page)
        except (UnicodeDecodeError, LookupError):
            continue
        if page not in ASIAN or not INSIDE.search(content):
            read[page] = content, guess["confidence"]
    if not read:
        raise SettingError(f"{path} is not text in UTF-8 or a code page of Windows; save it as UTF-8")

    # The Western code page 1252 is preferred if its text is plausible and the best guess is not clearly better.
    page, (content, best_confidence) = next(iter(read.items()))
    western, western_confidence = read.get("cp1252", ("", 0.0))
    is_plausible = western and WESTERN.fullmatch(western)
    if is_plausible and (best_confidence < FAINT or western_confidence >= 0.6 * best_confidence):
        return western, "cp1252"

    # A close rival is an error only if one of the two code pages is Asian.
    for other, (other_content, confidence) in read.items():
        if other_content != content and confidence >= NEARLY * best_confidence and {page, other} & ASIAN:
            raise SettingError(
                f"{path} is not UTF-8, and may be {PAGES[page]} ({_example(raw, page)!r}) or {PAGES[other]} "
                f"({_example(raw, other)!r}); save it as UTF-8, or convert it: `iconv -f {page} -t utf-8`"
            )
    return content, page


def _example(raw: bytes, page: str) -> str:
    """The first word that is not ASCII."""
    for line in raw.splitlines():
        if not line.isascii():
            words = re.findall(r"[^\s,;|\"]*[^\x00-\x7f][^\s,;|\"]*", line.decode(page, "replace"))
            if words:
                return str(words[0])[:20]
    return ""


PIECE = 1 << 23
"""The number of bytes that are read at a time, which take a few hundred megabytes as cells."""

SOUGHT = 1 << 20
"""The number of characters that are searched for a line end outside quotation marks."""


def is_long(path: Path, size: int = PIECE) -> bool:
    """Return whether a file is large enough to be read in pieces, allowing for compression."""
    with path.open("rb") as file:
        packed = file.read(2) == GZIP
    return path.stat().st_size > (size // 8 if packed else size)


def is_marked(path: Path) -> bool:
    """Return whether a file begins with a byte order mark."""
    with path.open("rb") as file:
        return file.read(4).startswith((*MARKS,))


def pieces(path: Path, size: int = PIECE) -> Iterator[str]:
    """Yield a file's text in pieces that split neither a line nor a quoted cell."""
    with path.open("rb") as file:
        packed = file.read(2) == GZIP
    with gzip.open(path) if packed else path.open("rb") as file:
        raw = file.read(size)
        encoding = encoding_of(raw, path)
        decoder = codecs.getincrementaldecoder(encoding)()
        left = ""
        while raw:
            try:
                left += decoder.decode(raw).replace("\0", "")
            except UnicodeDecodeError as error:
                raise SettingError(
                    f"{path} begins as {encoding.upper()}, and has other bytes later ({error.reason}); save it as UTF-8"
                ) from error
            end = _end(left)
            end = left.find("\n", len(left[:end].rstrip(" \r\n"))) + 1 if end else 0  # empty lines begin the next piece
            if left[:end].strip(" \r\n"):
                yield left[:end].removeprefix("\ufeff")
                left = left[end:]
            raw = file.read(size)
    if left.strip(" \r\n"):
        yield left


def _end(text: str) -> int:
    """Return the position after the last complete line, or 0 if there is none."""
    open_quotes = text.count('"')
    last = len(text)
    while (place := text.rfind("\n", 0, last)) > max(0, len(text) - SOUGHT):
        open_quotes -= text.count('"', place, last)
        if open_quotes % 2 == 0:
            return place + 1
        last = place
    return text.rfind("\n") + 1
