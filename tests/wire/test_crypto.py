from __future__ import annotations

import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from serfmp.errors import UserError
from serfmp.wire.crypto import OVERHEAD, Keyring
from serfmp.wire.errors import WireError

FIRST, SECOND, THIRD = bytes(16), bytes(24), bytes(32)


def seal(key: bytes, plaintext: bytes, aad: bytes, version: int = 1) -> bytes:
    """Encrypt in any version. The version is not authenticated, so it can be exchanged afterwards."""
    if version == 0:
        padding = 16 - len(plaintext) % 16
        plaintext += bytes((padding,)) * padding
    return bytes((version,)) + Keyring([key]).seal(plaintext, aad)[1:]


def test_a_key_of_another_length_is_a_user_error_and_changes_nothing() -> None:
    ring = Keyring([FIRST, SECOND])
    with pytest.raises(UserError, match=r"^key size must be 16, 24 or 32 bytes$"):
        ring.replace([THIRD, bytes(15)])
    assert ring.open(seal(SECOND, b"text", b""), b"") == b"text"


@given(st.binary(min_size=1, max_size=200), st.binary(max_size=10), st.integers(0, 1))
def test_any_installed_key_decrypts(plaintext: bytes, aad: bytes, version: int) -> None:
    blob = seal(SECOND, plaintext, aad, version)
    assert Keyring([FIRST, SECOND]).open(blob, aad) == plaintext
    assert len(plaintext) + OVERHEAD <= len(blob) <= len(plaintext) + OVERHEAD + (0 if version else 16)


def test_each_encryption_has_a_new_nonce() -> None:
    ring = Keyring([FIRST])
    assert len({ring.seal(b"same", b"") for _ in range(100)}) == 100


@pytest.mark.parametrize("version", [0, 1])
def test_changed_data_does_not_decrypt(version: int) -> None:
    ring = Keyring([FIRST, SECOND])
    blob = seal(FIRST, b"text", b"aad", version)
    for at in range(1, len(blob)):
        damaged = blob[:at] + bytes((blob[at] ^ 1,)) + blob[at + 1 :]
        with pytest.raises(WireError):
            ring.open(damaged, b"aad")
    with pytest.raises(WireError):
        ring.open(blob, b"")
    with pytest.raises(WireError):
        Keyring([THIRD]).open(blob, b"aad")


@pytest.mark.parametrize("version", [0, 1])
def test_empty_plaintext_is_rejected(version: int) -> None:
    with pytest.raises(WireError, match="has no content"):
        Keyring([FIRST]).open(seal(FIRST, b"", b"", version), b"")


@pytest.mark.parametrize("padding", [b"\x00", b"\x11", b"\xff", b"\x01\x02", b"\x02\x03\x03"])
def test_wrong_padding_is_rejected(padding: bytes) -> None:
    ring = Keyring([FIRST])
    sealed = ring.seal(bytes(16 - len(padding)) + padding, b"")
    with pytest.raises(WireError, match="bad padding"):
        ring.open(b"\x00" + sealed[1:], b"")


@pytest.mark.integration
def test_the_library_is_imported_with_the_first_key() -> None:
    script = (
        "import sys, serfmp.wire.stream, serfmp.wire.crypto as c; c.Keyring(); print('cryptography' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, text=True)
    assert done.stdout.strip() == "False"
