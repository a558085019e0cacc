"""Decrypts sops files for `ReadOptions.decrypt`, and holds their values while a stack is read.

A backend only decrypts. Everything else happens here, so that the user's `sops` and the built-in
age backend give the same secrets.
"""

from __future__ import annotations

import base64
import functools
import json
import shlex
from collections.abc import Callable
from typing import Any

import yaml

from skep.domain.ciphertext import find_encrypted_text
from skep.domain.spec.storage import SECRET_LIMIT_BYTES
from skep.stackfile.hidden import PLACEHOLDER, HiddenValue, make_placeholder
from skep.stackfile.sops_format import (
    AS_BINARY,
    ENCRYPTED_VALUE,
    CorruptValueError,
    EncryptedFile,
    Format,
    MacError,
    SopsError,
    list_leaves,
    parse,
)

Backend = Callable[[EncryptedFile], bytes]
"""Returns the original of a binary or dotenv file, and JSON for any other. Raises SopsError."""

# Values can refer to each other, so a short file could expand to gigabytes.
_TOTAL_LIMIT = 16 << 20
_BOM = "\ufeff"


def _reject(file: EncryptedFile) -> bytes:
    raise SopsError(
        "the file is encrypted with sops, and cannot be decrypted here; use 'skep up' on a "
        "machine that has its key"
    )


class Decryptor:
    """Decrypts the files of one stack. Use the same instance for its `.env` and its other files.

    By default, every encrypted file is rejected. With None as the backend, files are accepted but
    their values remain unknown, which suits commands that deploy nothing.
    """

    def __init__(self, backend: Backend | None = _reject) -> None:
        self._backend = backend
        self._plaintexts: dict[str, bytes | SopsError] = {}
        self._placeholders: dict[HiddenValue, str] = {}
        self._values: dict[str, HiddenValue] = {}
        self._size = 0
        self.has_unknown_names = False
        """Whether variables may be defined in a file that hides even their names."""
        self.unread_files: list[str] = []
        """The skipped env files that hide even the names of their variables."""

    @property
    def is_enabled(self) -> bool:
        """Whether files are decrypted or rejected, rather than skipped."""
        return self._backend is not None

    def decrypt(self, file: EncryptedFile, path: str) -> bytes:
        """Return what the backend returns, calling it once per file. Raises SopsError."""
        if file.text not in self._plaintexts:
            try:
                self._plaintexts[file.text] = self._decrypt(file, path)
            except SopsError as error:
                self._plaintexts[file.text] = error
        if isinstance(result := self._plaintexts[file.text], SopsError):
            raise result
        return result

    def _decrypt(self, file: EncryptedFile, path: str) -> bytes:
        assert self._backend is not None
        try:
            try:
                plaintext = self._backend(file)
            except CorruptValueError:
                if file.format is not Format.DOTENV:
                    raise
                # sops takes the BOM of the original for a part of the first name.
                plaintext = self._backend(parse(_BOM + file.text))
        except MacError:
            types = f"--input-type {file.format} --output-type {file.format}"
            raise SopsError(
                "the file's MAC does not match its values, probably because of a merge; review its "
                "history, and if the changes are yours, run: sops --rotate --ignore-mac "
                f"--in-place {types} {shlex.quote(path)}"
            ) from None
        if find_encrypted_text(plaintext) is not None:
            raise SopsError(
                "the file is still encrypted after decrypting it; encrypt the original only once"
            )
        return plaintext

    def decrypt_tree(self, file: EncryptedFile, path: str) -> dict[str, Any]:
        """Return the values of a YAML or JSON file. Raises SopsError."""
        try:
            tree: dict[str, Any] = json.loads(self.decrypt(file, path))
            for (_, text), (_, value) in zip(file.list_values(), list_leaves(tree), strict=True):
                # JSON replaces the bytes that are not UTF-8, which changes the length.
                match = ENCRYPTED_VALUE.fullmatch(text)
                size = len(base64.b64decode(match["data"]) if match else text.encode())
                if not isinstance(value, str) or len(value.encode()) != size:
                    raise ValueError
        except ValueError:
            raise SopsError(f"the file has a value that is not text; {AS_BINARY}") from None
        return tree

    def read_secret(self, data: bytes, path: str) -> bytes | None:
        """Return the content of a secret's file, or None if it is unknown. Raises SopsError."""
        if (text := find_encrypted_text(data)) is None:
            return data
        file = parse(text)
        if not self.is_enabled:
            return None
        if file.is_binary or file.format is Format.DOTENV:
            return self.decrypt(file, path)
        tree = self.decrypt_tree(file, path)
        if file.format is Format.JSON:
            return (json.dumps(tree, indent="\t", ensure_ascii=False) + "\n").encode()
        options: dict[str, Any] = {"sort_keys": False, "allow_unicode": True, "width": 1 << 30}
        return str(yaml.dump(tree, Dumper=_Dumper, indent=4, **options)).encode()

    def hide(self, name: str, origin: str, text: str | None) -> str:
        """Return the placeholder of a variable. Raises SopsError.

        An empty value needs none, so that `${NAME:-default}` treats it as empty.
        """
        if text == "":
            return ""
        hidden = HiddenValue(name, origin, text and self.resolve(text))
        if hidden not in self._placeholders:
            self._size += len(hidden.value or "")
            if self._size > _TOTAL_LIMIT:
                raise SopsError(f"the decrypted variables exceed {_TOTAL_LIMIT >> 20} MiB")
            placeholder = make_placeholder(name, len(self._values))
            self._placeholders[hidden], self._values[placeholder] = placeholder, hidden
        return self._placeholders[hidden]

    def look_up(self, placeholder: str) -> HiddenValue:
        """Return the variable that a placeholder stands for. Raises SopsError."""
        if placeholder not in self._values:
            raise SopsError("the value contains invalid UTF-8; remove it")
        return self._values[placeholder]

    def resolve(self, text: str) -> str | None:
        """Return a text with its placeholders resolved, or None if a value is unknown.

        Raises:
            SopsError: The result is too large for a secret.
        """
        values = [self.look_up(match[0]).value for match in PLACEHOLDER.finditer(text)]
        if None in values:
            return None
        if len(text) + sum(len(value or "") for value in values) > SECRET_LIMIT_BYTES:
            raise SopsError(f"a value exceeds the limit of {SECRET_LIMIT_BYTES // 1024} KiB")
        return PLACEHOLDER.sub(lambda match: self.look_up(match[0]).value or "", text)


class _Dumper(yaml.SafeDumper):
    """Quotes every string that any version of YAML could read as another type."""


def _represent(dumper: yaml.SafeDumper, text: str) -> yaml.ScalarNode:
    is_word = text[:1].isalpha() and text.lower() not in ("y", "n") and text.isprintable()
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style=None if is_word else '"')


_Dumper.add_representer(str, _represent)


def age_decryptor(identity: str) -> Decryptor:
    """Return a decryptor that uses only the given age identity, or the text of an age key file."""
    return Decryptor(functools.partial(decrypt_with_age, identity))


def decrypt_with_age(identity: str, file: EncryptedFile) -> bytes:
    """The `Backend` of `age_decryptor`, which loads its libraries on first use."""
    from skep.stackfile import sops_age

    return sops_age.decrypt(identity, file)


def generate_identity() -> str:
    """Return a new age identity, which starts with "AGE-SECRET-KEY-1"."""
    from skep.stackfile import sops_age

    return sops_age.generate_identity()


def recipient_of(identity: str) -> str:
    """Return the public key of an age identity, which starts with "age1". Raises SopsError."""
    from skep.stackfile import sops_age

    return sops_age.list_recipients(identity)[0]
