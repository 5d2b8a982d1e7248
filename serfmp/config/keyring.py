"""Decodes gossip encryption keys, and reads and updates keyring files.

A key is the base64 text, with padding, of 16, 24 or 32 bytes. A keyring file is a JSON list of keys, the primary first.
Errors have Serf's wording where Serf has one, and never contain a key.
"""

from __future__ import annotations

import base64
import json
import os
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from serfmp.config.json_text import UNEXPECTED_END, CutOffError, NoJsonError
from serfmp.config.text_files import TextFileError, read_json
from serfmp.errors import UserError, system_error_text
from serfmp.system.files import CAN_REPLACE_OPEN, lock
from serfmp.system.paths import open_file, replace_file
from serfmp.wire.crypto import Keyring

_BASE64: Final = rb"(?s)((?:D{4})*)(D{2}==|D{3}=)?(D*)(.*)".replace(b"D", rb"[A-Za-z0-9+/]")
"""Splits base64 text into four groups, to locate errors.

The groups are: full four-character blocks, a padded final block, leftover base64 characters, and everything else. Valid
text leaves the last two empty.
"""


_FORM: Final = 'write the keys as a list: ["KEY"]'

_TYPES: Final = {dict: "map", str: "text", bool: "boolean", int: "number", float: "number", type(None): "null"}


def decode_key(text: str) -> bytes:
    """Decode a base64 key. If it is malformed, raise `UserError` with the first invalid byte's position."""
    position = _first_fault(text)
    if position is not None:
        raise UserError(f"illegal base64 data at input byte {position}")
    return base64.b64decode(text)


def read_keyring_file(path: str, warn: Callable[[str], None] = lambda _text: None) -> tuple[bytes, ...]:
    """Return a keyring file's distinct keys, primary first. Raise `UserError` if the file is unreadable or invalid."""
    try:
        Path(path).stat()
    except OSError as error:
        raise UserError(f"stat {path}: {system_error_text(error)}") from None
    try:
        texts = _read_texts(path, warn)
    except OSError as error:
        verb = "read" if isinstance(error, IsADirectoryError) else "open"
        raise UserError(f"Failed to read keyring file: {verb} {path}: {system_error_text(error)}") from None
    except TextFileError as error:
        cause = UNEXPECTED_END if isinstance(error, CutOffError) else f"{error.cause}, in {path}"
        raise UserError(f"Failed to decode keyring file: {cause}") from None
    return _decode_keys(texts)


def _decode_keys(texts: list[str]) -> tuple[bytes, ...]:
    try:
        keys = tuple(dict.fromkeys(decode_key(text) for text in texts))
    except UserError as error:
        raise UserError(f"Failed to decode key from keyring: {error}") from None
    if not keys:
        raise UserError("Keyring file contains no keys")
    if not keys[0]:
        raise UserError("Failed to restore keyring: Empty primary key not allowed")
    try:
        Keyring(keys)
    except UserError as error:
        raise UserError(f"Failed to restore keyring: {error}") from None
    return keys


def update_keyring_file(path: str, old: Collection[bytes], new: Collection[bytes]) -> None:
    """Replace the `old` keys in a keyring file with `new`. Raise OSError on failure, as `replace_file` does.

    Several agents may share the file. They update it under a lock, and keep each other's added keys.
    """
    with _locked(path):
        keys = dict.fromkeys(new)
        # Any other error of reading leaves the file unchanged: it may contain keys of other agents.
        with suppress(FileNotFoundError, UserError):
            found = _decode_keys(_read_texts(path, lambda _text: None))
            keys |= dict.fromkeys(key for key in found if key not in old)
        texts = [base64.b64encode(key).decode("ascii") for key in keys]
        os.close(replace_file(path, json.dumps(texts, indent=2).encode("ascii")))


@contextmanager
def _locked(path: str) -> Iterator[None]:
    """Lock a keyring file, if it exists.

    The lock is not on the directory, because then every user who can read the directory could hold it forever. Where an
    open file cannot be replaced, a separate `.lock` file is locked.
    """
    flags = os.O_RDONLY
    if not CAN_REPLACE_OPEN:
        path, flags = f"{path}.lock", os.O_RDONLY | os.O_CREAT
    with ExitStack() as opened:
        while True:
            try:
                descriptor = open_file(path, flags)
            except OSError:
                break
            opened.callback(os.close, descriptor)
            with suppress(OSError):  # not every file system has this lock
                lock(descriptor)
            with suppress(FileNotFoundError):
                if os.path.samestat(os.fstat(descriptor), Path(path).stat()):
                    break  # otherwise another agent has replaced the file
        yield


def _read_texts(path: str, warn: Callable[[str], None]) -> list[str]:
    """Return a keyring file's entries. Raise OSError if it is unreadable, and `TextFileError` if malformed."""
    try:
        value = read_json(path, warn, opener=open_file, refuse_rest=True)
    except NoJsonError as error:
        # Most likely the file has a bare key, which may begin like a number.
        raise TextFileError(path, f"{error.cause}; {_FORM}") from None
    if value is None:
        return []
    if not isinstance(value, list):
        raise TextFileError(path, f"it contains a {_TYPES[type(value)]}, not a list of keys; {_FORM}")
    for number, item in enumerate(value):
        if not isinstance(item, str):
            kind = _TYPES.get(type(item), "list")
            raise TextFileError(path, f"entry {number} is a {kind}, not a base64 string")
    return list(map(str, value))


def _first_fault(text: str) -> int | None:
    """Return the position in bytes at which Serf reports an error, or None for valid base64."""
    data = text.encode("utf-8", "surrogateescape")
    places = [place for place, byte in enumerate(data) if byte not in b"\r\n"]
    complete, padded, digits, rest = re.findall(_BASE64, bytes(data[place] for place in places))[0]
    if not digits + rest:
        return None
    if rest == b"=" and len(digits) == 2 and not padded:
        return len(data)
    return places[len(complete + padded) + (len(digits) if rest and not padded else 0)]
