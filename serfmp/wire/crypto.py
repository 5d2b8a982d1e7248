"""Encrypts and decrypts gossip packets and stream frames (docs/internals/protocol/wire.md, Encryption).

Serf's encryption format has two versions. This module writes version 1 and reads both, checking every padding byte of
version 0. Empty plaintext is rejected, because every message needs a type byte.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from os import urandom
from typing import TYPE_CHECKING, Final

from serfmp.errors import UserError
from serfmp.wire.errors import WireError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_LENGTHS: Final = (16, 24, 32)
_NONCE_LENGTH: Final = 12
_BLOCK_LENGTH: Final = 16
"""Block size in bytes to which encryption version 0 pads the plaintext."""

OVERHEAD: Final = 1 + _NONCE_LENGTH + 16
"""Bytes that encryption adds in version 1: the version, a nonce and a tag."""


class Keyring:
    """The keys of a cluster, the primary key first. Without keys, nothing is encrypted.

    `nonces(n)` returns `n` unpredictable bytes.
    """

    def __init__(self, keys: Sequence[bytes] = (), nonces: Callable[[int], bytes] = urandom) -> None:
        self._ciphers: list[AESGCM]
        self._nonces = nonces
        self.replace(keys)

    def __len__(self) -> int:
        """Return the number of keys."""
        return len(self._ciphers)

    def replace(self, keys: Sequence[bytes]) -> None:
        """Replace all keys. If one has a wrong length, raise `UserError` and change nothing."""
        if any(len(key) not in KEY_LENGTHS for key in keys):
            raise UserError("key size must be 16, 24 or 32 bytes")
        self._ciphers = []
        if keys:
            from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # takes 11 MB of memory

            self._ciphers = [AESGCM(key) for key in keys]

    def seal(self, plaintext: bytes, aad: bytes) -> bytes:
        """Encrypt with the primary key, and authenticate `aad` too."""
        nonce = self._nonces(_NONCE_LENGTH)
        return b"\x01" + nonce + self._ciphers[0].encrypt(nonce, plaintext, aad)

    def open(self, blob: bytes | memoryview, aad: bytes) -> bytes:
        """Decrypt `blob`. Raise `WireError` if it is malformed, no key matches, or the plaintext is empty."""
        if not blob:
            raise WireError("an encrypted message is empty", "encrypt")
        if blob[0] > 1:
            raise WireError("it is not encrypted, but this agent has a key; check the peer's keys", "encrypt")
        if len(blob) < OVERHEAD + (0 if blob[0] else _BLOCK_LENGTH):
            raise WireError(
                f"{len(blob)} bytes is too short for an encrypted message; check the peer's keys", "encrypt"
            )
        plaintext = self._decrypt(blob, aad)
        if blob[0] == 0:
            padding = plaintext[-1:] * plaintext[-1]
            if not 0 < len(padding) <= _BLOCK_LENGTH or not plaintext.endswith(padding):
                raise WireError("an encrypted message has bad padding", "encrypt")
            plaintext = plaintext[: -len(padding)]
        if not plaintext:
            raise WireError("an encrypted message has no content", "encrypt")
        return plaintext

    def _decrypt(self, blob: bytes | memoryview, aad: bytes) -> bytes:
        from cryptography.exceptions import InvalidTag

        nonce, sealed = blob[1 : 1 + _NONCE_LENGTH], blob[1 + _NONCE_LENGTH :]
        for cipher in self._ciphers:
            try:
                return cipher.decrypt(nonce, sealed, aad)
            except InvalidTag:
                continue
        ours = "our key" if len(self) == 1 else f"any of our {len(self)} keys"
        raise WireError(f"it cannot be decrypted with {ours}; check the peer's keys", "encrypt")
