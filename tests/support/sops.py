"""Writes sops files without sops. tests/gitops/test_sops.py verifies that sops can read them."""

from __future__ import annotations

import base64
import hashlib
import json
import os
from collections.abc import Mapping
from typing import Any

import pyrage
import yaml
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from skep.stackfile.sops import generate_identity, recipient_of

IDENTITY = generate_identity()
_MODIFIED = "2026-01-02T03:04:05Z"
_SUFFIX = "_unencrypted"


class _Encryptor:
    def __init__(self, identity: str) -> None:
        self._key, self._mac = os.urandom(32), hashlib.sha512()
        self._recipient = recipient_of(identity)

    def value(self, name: str, data: bytes, kind: str = "str") -> str:
        self._mac.update(data)
        is_clear = name.endswith(_SUFFIX) or not data
        return data.decode() if is_clear else self._seal(data, f"{name}:", kind)

    def _seal(self, data: bytes, associated: str, kind: str) -> str:
        nonce = os.urandom(32)
        sealed = AESGCM(self._key).encrypt(nonce, data, associated.encode())
        text, iv, tag = (base64.b64encode(b).decode() for b in (sealed[:-16], nonce, sealed[-16:]))
        return f"ENC[AES256_GCM,data:{text},iv:{iv},tag:{tag},type:{kind}]"

    def metadata(self) -> dict[str, Any]:
        recipient = pyrage.x25519.Recipient.from_str(self._recipient)
        armored = pyrage.encrypt(self._key, [recipient], armored=True).decode()
        return {
            "age": [{"enc": armored, "recipient": self._recipient}],
            "lastmodified": _MODIFIED,
            "mac": self._seal(self._mac.hexdigest().upper().encode(), _MODIFIED, "str"),
            "unencrypted_suffix": _SUFFIX,
            "version": "3.13.1",
        }


def encrypt_dotenv(text: str, identity: str = IDENTITY) -> bytes:
    """Encrypt NAME=value lines."""
    encryptor, lines = _Encryptor(identity), []
    for line in filter(None, text.split("\n")):
        name, _, value = line.partition("=")
        lines.append((name, encryptor.value(name, value.replace("\\n", "\n").encode())))
    metadata = encryptor.metadata()
    lines += [(f"sops_age__list_0__map_{k}", v) for k, v in metadata.pop("age")[0].items()]
    lines += [(f"sops_{key}", value) for key, value in metadata.items()]
    return "".join(f"{k}={v}".replace("\n", "\\n") + "\n" for k, v in lines).encode()


def encrypt_yaml(values: Mapping[str, str | int], identity: str = IDENTITY) -> bytes:
    """Encrypt a flat map."""
    encryptor = _Encryptor(identity)
    tree = {k: encryptor.value(k, str(v).encode(), type(v).__name__) for k, v in values.items()}
    return yaml.safe_dump({**tree, "sops": encryptor.metadata()}, sort_keys=False).encode()


def encrypt_binary(data: bytes, identity: str = IDENTITY) -> bytes:
    """Encrypt a file as a whole."""
    encryptor = _Encryptor(identity)
    tree = {"data": encryptor.value("data", data), "sops": encryptor.metadata()}
    return json.dumps(tree, indent="\t").encode()
