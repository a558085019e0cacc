"""Decrypts sops files with age identities, where the user's `sops` must not or cannot run.

Each value is AES-256-GCM with its key path as associated data. The data key is encrypted to each
age recipient. The MAC is SHA-512 over the plaintext values, and is itself encrypted.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import hmac
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

import pyrage
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from skep.stackfile.sops_format import (
    ENCRYPTED_VALUE,
    CorruptValueError,
    EncryptedFile,
    Format,
    KeyPath,
    MacError,
    SopsError,
)

# Any one key service can decrypt the data key, so the others are ignored.
_OTHER_KEYS = ("kms", "gcp_kms", "hckms", "azure_kv", "hc_vault", "pgp")
_RULES = ("unencrypted_suffix", "encrypted_suffix", "unencrypted_regex", "encrypted_regex")
_KNOWN = {
    *("age", "lastmodified", "mac", "mac_only_encrypted", "shamir_threshold", "version"),
    *_OTHER_KEYS,
    *_RULES,
}
_PARTIAL_MAC_PREFIX = hashlib.sha256(b"sops").digest()


def generate_identity() -> str:
    """Return a new age identity."""
    return str(pyrage.x25519.Identity.generate())


def list_recipients(identities: str) -> list[str]:
    """Return the public keys of the identities in an age key file. Raises SopsError."""
    return [str(identity.to_public()) for identity in _parse_identities(identities)]


def decrypt(identities: str, file: EncryptedFile) -> bytes:
    """Decrypt a file with the identities of an age key file. See `sops.Backend`."""
    if unknown := sorted(key for key in file.metadata.keys() - _KNOWN if file.metadata[key]):
        raise SopsError(
            f"the sops setting {unknown[0][:40]!r} is not supported in previews and deploys from "
            "Git; encrypt the file without it"
        )
    cipher = _open_data_key(identities, file.metadata)
    values = _decrypt_values(cipher, file)
    if file.is_binary:
        return values[0]
    if file.format is Format.DOTENV:
        return b"".join(_restore_lines(cipher, file.content, iter(values)))
    texts = (value.decode(errors="replace") for value in values)
    return json.dumps(_restore_tree(file.content, texts)).encode()


def _parse_identities(text: str) -> list[Any]:
    lines = [line for line in map(str.strip, text.splitlines()) if not line.startswith("#")]
    with contextlib.suppress(pyrage.IdentityError, ValueError):
        if words := " ".join(lines).split():
            return [pyrage.x25519.Identity.from_str(word) for word in words]
    raise SopsError("the key is not an age identity; use the output of 'age-keygen'")


def _open_data_key(identities: str, metadata: Mapping[str, Any]) -> AESGCM:
    parsed, entries = _parse_identities(identities), metadata.get("age")
    for entry in entries if isinstance(entries, list) else ():
        if isinstance(entry, dict) and isinstance(armored := entry.get("enc"), str):
            with contextlib.suppress(pyrage.DecryptError, OSError, ValueError):
                return AESGCM(pyrage.decrypt(armored.encode(), parsed))
    raise SopsError(
        f"the file is not encrypted for {parsed[0].to_public()}; add that recipient to "
        ".sops.yaml, and run 'sops updatekeys' on the file"
    )


def _decrypt_values(cipher: AESGCM, file: EncryptedFile) -> list[bytes]:
    """Return the plaintext of each value, after verifying the MAC."""
    is_partial = file.metadata.get("mac_only_encrypted") in (True, "true")
    digest = hashlib.sha512(_PARTIAL_MAC_PREFIX if is_partial else b"")
    values = []
    for path, text in file.list_values():
        is_encrypted = _is_encrypted(path, file.metadata)
        value = _open(cipher, text, f"{':'.join(path)}:") if is_encrypted else text.encode()
        if is_encrypted or not is_partial:
            digest.update(value)
        values.append(value)
    try:
        expected = _open(cipher, file.metadata["mac"], file.metadata["lastmodified"])
    except CorruptValueError:
        raise MacError from None
    if not hmac.compare_digest(expected, digest.hexdigest().upper().encode()):
        raise MacError
    return values


def _is_encrypted(path: KeyPath, metadata: Mapping[str, Any]) -> bool:
    """Return whether the file's rule encrypts a value. sops allows only one rule."""
    for rule in _RULES:
        if setting := str(metadata.get(rule) or ""):
            pattern = setting if rule.endswith("regex") else rf"{re.escape(setting)}\Z"
            try:
                # Python would misread a POSIX class such as [[:upper:]].
                if "[:" in pattern:
                    raise re.error(pattern)
                matches = any(re.search(pattern, key, re.ASCII) for key in path)
            except (re.error, RecursionError, OverflowError):
                raise SopsError(
                    f"this {rule} is not supported in previews and deploys from Git; simplify it"
                ) from None
            return matches != rule.startswith("un")
    return True


def _open(cipher: AESGCM, text: str, associated: str) -> bytes:
    if not text:
        return b""
    if match := ENCRYPTED_VALUE.fullmatch(text):
        with contextlib.suppress(InvalidTag, ValueError):
            data, nonce, tag = (
                base64.b64decode(match[name], validate=True) for name in ("data", "iv", "tag")
            )
            return cipher.decrypt(nonce, data + tag, associated.encode())
    raise CorruptValueError


def _restore_lines(cipher: AESGCM, lines: list[str], values: Iterator[bytes]) -> Iterator[bytes]:
    for line in lines:
        if line.startswith("#"):
            try:
                yield b"#%b\n" % _open(cipher, line[1:], ":")
            except CorruptValueError:
                # Comments are not authenticated, and sops keeps those that it cannot decrypt.
                yield f"{line}\n".encode()
        else:
            name = line.partition("=")[0].encode()
            yield b"%b=%b\n" % (name, next(values).replace(b"\n", b"\\n"))


def _restore_tree(tree: Any, values: Iterator[str]) -> Any:
    if isinstance(tree, dict):
        return {key: _restore_tree(value, values) for key, value in tree.items()}
    if isinstance(tree, list):
        return [_restore_tree(item, values) for item in tree]
    return next(values)
