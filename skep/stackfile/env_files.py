"""Reads variables from files, which sops may have encrypted: `.env`, `env_file` and `label_file`.

An encrypted dotenv file is restored to its text and parsed like any other. The values of a YAML or
JSON file are literal. Each encrypted value is returned as a placeholder; see `hidden`.
"""

from __future__ import annotations

import functools
import posixpath
import re
from collections.abc import Mapping

from skep.domain.base import Record
from skep.domain.ciphertext import find_encrypted_text
from skep.patterns import Pattern
from skep.stackfile import keys, nodes
from skep.stackfile.dotenv import ENCRYPTED_NAME, Definition, read_decrypted, read_dotenv, read_raw
from skep.stackfile.errors import Mark, StackFileError, error_at
from skep.stackfile.hidden import PLACEHOLDER, describe_misuse
from skep.stackfile.paths import resolve_path
from skep.stackfile.reader import Cursor
from skep.stackfile.sops import Decryptor
from skep.stackfile.sops_format import ENCRYPTED_VALUE, EncryptedFile, Format, SopsError, parse
from skep.stackfile.warnings import Impact, StackWarning, Warn, note_omitted

_RAW = "raw"
_BARE_NAME = Pattern(r"^[ \t]*(\w+)\r?$", re.MULTILINE)
_NAME = Pattern(r"[A-Za-z0-9_.\[\]-]+")
# Commands that have no key depend on these variables to find the project.
_SETTINGS_PREFIX = "COMPOSE_"


class EnvFile(Record, frozen=True):
    """A file with variables."""

    name: str
    """Its name in messages."""
    data: bytes
    origin: str = ""
    """Its path in the project if a stack file refers to it, or "" for `.env` and `--env-file`."""
    is_raw: bool = False
    """Whether it has the format of `docker run --env-file`."""
    is_lenient: bool = False
    """Whether what is invalid is skipped with a warning, unless the file is encrypted."""
    is_shared: bool = True
    """Whether stack files interpolate its variables, rather than one service getting them."""


def read_variables(
    file: EnvFile, environ: Mapping[str, str], warn: Warn, decryptor: Decryptor
) -> dict[str, str]:
    """Return the variables in a file. `environ` has the variables that values can reference.

    Raises:
        StackFileError: The file is invalid, or cannot be decrypted.
    """
    start = Mark(1, 1, file.name)
    if (text := find_encrypted_text(file.data)) is None:
        variables = _read_plain(file, environ, warn)
    else:
        try:
            variables = _read_encrypted(file, parse(text), environ, warn, decryptor)
        except SopsError as error:
            raise error_at(start, str(error)) from None
    for name, value in () if file.origin else variables.items():
        if name.startswith(_SETTINGS_PREFIX) and PLACEHOLDER.search(value):
            raise error_at(
                start,
                f"{name[:60]} must not be encrypted, because commands without a key need it too; "
                f"encrypt the file with \"--unencrypted-regex '^{_SETTINGS_PREFIX}'\", or export "
                "the variable instead",
            )
    return variables


def _read_plain(file: EnvFile, environ: Mapping[str, str], warn: Warn) -> dict[str, str]:
    try:
        text = nodes.decode(file.data, file=file.name)
    except StackFileError as error:
        if not file.is_lenient:
            raise
        warn(StackWarning(f"{error}; ignoring this file", impact=Impact.BROKEN))
        return {}
    if file.is_raw:
        variables = read_raw(text, environ)
        for name in _list_omitted(text, variables):
            warn(note_omitted(name, file.name))
        return variables
    return read_dotenv(
        text, file=file.name, environ=environ, warn=warn, skip_invalid_lines=file.is_lenient
    )


def _read_encrypted(
    file: EnvFile,
    encrypted: EncryptedFile,
    environ: Mapping[str, str],
    warn: Warn,
    decryptor: Decryptor,
) -> dict[str, str]:
    if not encrypted.is_binary and encrypted.format is not Format.DOTENV:
        return _read_tree(file, encrypted, decryptor)
    if decryptor.is_enabled:
        try:
            text = decryptor.decrypt(encrypted, file.name).decode("utf-8-sig")
        except UnicodeDecodeError:
            raise SopsError("the decrypted file is not valid UTF-8; convert it") from None
    elif encrypted.is_binary:
        decryptor.has_unknown_names |= file.is_shared
        decryptor.unread_files.append(file.name)
        warn(StackWarning("the file's variables are encrypted, and not shown", file.name))
        return {}
    else:
        text = "\n".join(encrypted.content)

    def define(item: Definition) -> str:
        if not encrypted.is_binary:
            if item.is_multiline:
                raise SopsError(
                    f"the value in line {item.line} spans several lines, which sops corrupts and "
                    "partly leaves unencrypted; write its line breaks as \\n, or use a YAML file"
                )
            line = encrypted.content[item.line - 1]
            if not ENCRYPTED_VALUE.fullmatch(line.partition("=")[2]):
                return item.value
        return decryptor.hide(item.name, file.origin, item.value if decryptor.is_enabled else None)

    if not file.is_raw:
        return read_decrypted(text, file=file.name, environ=environ, warn=warn, define=define)
    variables = {
        name: define(Definition(name, value, number))
        for number, line in enumerate(text.split("\n"), 1)
        for name, value in read_raw(line, environ).items()
    }
    if _list_omitted(text, variables):
        warn(note_omitted(ENCRYPTED_NAME, file.name))
    return variables


def _list_omitted(text: str, variables: Mapping[str, str]) -> list[str]:
    """Return the names without a value in a raw file that are not set."""
    return sorted(set(_BARE_NAME.findall(text)) - variables.keys())


def _read_tree(file: EnvFile, encrypted: EncryptedFile, decryptor: Decryptor) -> dict[str, str]:
    for name, text in encrypted.content.items():
        if not (isinstance(text, str) and _NAME.fullmatch(name)):
            raise SopsError(
                f"{name[:60]!r} is not a variable; the file must map names to strings, without "
                "nested maps or lists"
            )
    values = decryptor.decrypt_tree(encrypted, file.name) if decryptor.is_enabled else {}
    return {
        name: decryptor.hide(name, file.origin, values.get(name))
        if ENCRYPTED_VALUE.fullmatch(text)
        else text
        for name, text in encrypted.content.items()
    }


def find_origin(cursor: Cursor, path: str) -> str:
    """Return `EnvFile.origin` for a file, which is the same wherever the project is checked out."""
    return posixpath.relpath(posixpath.join("/", path), cursor.source.directory or "/")


def read_env_files(cursor: Cursor) -> dict[str, str]:
    """Read the variables from one or more files. Later files take precedence."""
    return _read_files(cursor, cursor.source.decryptor)


def read_label_files(cursor: Cursor) -> dict[str, str]:
    """Read the labels from one or more files, which must not be encrypted."""
    labels = _read_files(cursor, None)
    if problem := describe_misuse("".join(labels.values()), cursor.path):
        raise cursor.error(problem)
    return labels


def _read_files(cursor: Cursor, decryptor: Decryptor | None) -> dict[str, str]:
    variables: dict[str, str] = {}
    for item in cursor.items() if cursor.is_list else [cursor]:
        empty: dict[str, str] = {}
        variables |= item.attempt(functools.partial(_read_entry, dict(variables), decryptor), empty)
    return variables


def _read_entry(
    earlier: dict[str, str], decryptor: Decryptor | None, cursor: Cursor
) -> dict[str, str]:
    if cursor.is_scalar:
        return _read(cursor, earlier, decryptor, raw=False)
    fields = cursor.fields(keys.ENV_FILE)
    if "path" not in fields:
        raise cursor.error("an env file entry requires 'path'")
    is_required = fields.read("required", Cursor.boolean, True)
    file_format = fields.read("format", Cursor.text, "")
    if file_format not in ("", _RAW):
        raise fields["format"].error(f"format must be 'raw', got '{file_format[:40]}'")
    path = fields["path"]
    if not is_required and _is_missing(path, resolve_path(path, path.text())):
        return {}
    return _read(path, earlier, decryptor, raw=file_format == _RAW)


def _is_missing(cursor: Cursor, path: str) -> bool:
    try:
        cursor.source.open(path)
    except FileNotFoundError:
        return True
    except (OSError, ValueError):
        pass
    return False


def _read(
    cursor: Cursor, earlier: dict[str, str], decryptor: Decryptor | None, *, raw: bool
) -> dict[str, str]:
    source, name = cursor.source, cursor.text()
    path = resolve_path(cursor, name)
    data = cursor.read_file(path)
    if find_encrypted_text(data) is None:
        try:
            data.decode()
        except UnicodeDecodeError:
            raise cursor.error(f"{path}: not valid UTF-8") from None
    elif decryptor is None:
        raise cursor.error(
            f"{name} is encrypted with sops, but labels cannot be secret; decrypt the file, or "
            "use it as an 'env_file'"
        )
    else:
        # An error may suggest a command, which must work in any directory.
        name = path
    file = EnvFile(name, data, find_origin(cursor, path), is_raw=raw, is_shared=False)
    scope = source.environ if raw else {**earlier, **source.environ}
    try:
        return read_variables(file, scope, source.warn, source.decryptor)
    except StackFileError as error:
        # Prefix the stack file location. The message already includes the env file location.
        raise cursor.error(str(error)) from None
