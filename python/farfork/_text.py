"""Reads text files: UTF-8, or UTF-16 with a byte order mark."""

import codecs
from pathlib import Path

TEXT_BYTES_MAX = 512 << 10


def read_text(path: Path) -> str:
    """Returns text without a byte order mark, whose lines end with LF. Errors never quote it."""
    with path.open("rb") as file:
        data = file.read(TEXT_BYTES_MAX + 1)
    if len(data) > TEXT_BYTES_MAX:
        raise ValueError(f"{path} is larger than 512 KiB")

    try:
        text = data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")
    except UnicodeDecodeError as error:
        raise ValueError(f"{path} is not valid {error.encoding.upper()} ({error.reason}): save it as UTF-8") from None

    text = text.replace("\r\r\n", "\n").replace("\r\n", "\n")
    # A lone CR ends a line only in a file that does not use LF.
    return text if "\n" in text.removesuffix("\n") else text.replace("\r", "\n")
