"""Parses `configs:` and `secrets:`, both at the top level and in services.

Configs and secrets that have content are created before the stack is deployed, prefixed with the
stack name as in Swarm. By default, a config is mounted at /KEY and a secret at /run/secrets/KEY.
"""

from __future__ import annotations

import functools
import shlex
from collections.abc import Callable, Iterable, Set
from typing import NamedTuple, TypeVar

from skep import portability
from skep.domain.base import Pairs, Record
from skep.domain.ciphertext import STILL_ENCRYPTED, find_encrypted_text
from skep.domain.options import values
from skep.domain.options.items import CONFIGS
from skep.domain.spec.storage import (
    CONFIG_LIMIT_BYTES,
    FILE_MODE,
    SECRET_LIMIT_BYTES,
    ConfigSpec,
    FileReference,
    SecretSpec,
)
from skep.errors import Rejected
from skep.stackfile import keys
from skep.stackfile.errors import StackFileError
from skep.stackfile.hidden import describe_misuse
from skep.stackfile.networks import read_external, warn_ignored_external_keys
from skep.stackfile.paths import resolve_path
from skep.stackfile.plaintexts import warn_if_task_template
from skep.stackfile.reader import Cursor
from skep.stackfile.sops_format import SopsError

F = TypeVar("F", ConfigSpec, SecretSpec)

NAME_LIMIT = 64
TEMPLATE_DRIVER = "golang"
_SECRETS = "/run/secrets/"
COMMAND = "x-command"
_SOURCES = ("file", "content", "environment", COMMAND)
# A placeholder for unreadable content, so that the error is reported only once.
UNKNOWN = b"?"


class Origin(NamedTuple):
    """The source of a config's or secret's content."""

    key: str
    """The kind of source: "file", "content", "environment" or "x-command"."""
    value: str
    """The value of that key. Paths are absolute."""
    labels: Pairs = ()
    is_template: bool = False
    """Whether the content is a template that is expanded for each task."""
    directory: str = ""
    """The directory in which a command runs."""


class ParsedFile(Record, frozen=True):
    """A config or secret, identified by its full name. It is external if `origin` is None."""

    name: str
    cursor: Cursor
    data: bytes = b""
    labels: Pairs = ()
    origin: Origin | None = None
    mode: int = FILE_MODE
    """The permissions in services that do not specify any."""


class Files(Record, frozen=True):
    """The configs or the secrets available to a stack's services, by their key in the file."""

    kind: str
    stack_name: str
    by_key: dict[str, ParsedFile]

    @property
    def _target_dir(self) -> str:
        """The base directory of target paths.

        It is stripped from targets, so that absolute and relative forms compare equal.
        """
        return _SECRETS if self.kind == "secret" else ""

    def read_references(self, cursor: Cursor) -> tuple[FileReference, ...]:
        """Read a service's list of configs or secrets."""
        references: list[FileReference] = []
        for item in cursor.items():
            references += item.attempt_list(self._read_reference)
        return tuple(references)

    def _read_reference(self, cursor: Cursor) -> list[FileReference]:
        if cursor.is_scalar:
            key = cursor.text().strip()
            file = self.lookup(cursor, key)
            return [FileReference(name=file.name, target=key, mode=file.mode)]
        fields, settings = cursor.read_struct_fields(CONFIGS)
        if "source" not in fields:
            raise cursor.error(
                f"'source' is required: it names a {self.kind} in the top-level '{self.kind}s:' "
                "section"
            )
        key = fields["source"].text().strip()
        file = self.lookup(fields["source"], key)
        settings = {"mode": file.mode, **settings, "name": file.name}
        settings["target"] = settings.get("target", key).removeprefix(self._target_dir)
        return [cursor.build_struct(CONFIGS, settings)]

    def lookup(self, cursor: Cursor, key: str) -> ParsedFile:
        """Return the config or secret with a key. Record an error at `cursor` if there is none."""
        file = self.by_key.get(key)
        if file is None:
            hint = keys.did_you_mean(key, self.by_key) or "; add it there"
            cursor.add_deploy_error(
                f"{self.kind} '{key[:60]}' is not defined in the top-level '{self.kind}s:' "
                f"section{hint}"
            )
            file = ParsedFile(f"{self.stack_name}_{key}", cursor)
        return file

    def list_commands(self) -> dict[str, ParsedFile]:
        """Return the secrets that get their content from a command, by key."""
        items = self.by_key.items()
        return {key: file for key, file in items if file.origin and file.origin.key == COMMAND}

    def select_used(
        self, names: Set[str], other_used_keys: Set[str] = frozenset()
    ) -> list[ParsedFile]:
        """Return the configs or secrets in `names`, sorted by name.

        Warns about the unused ones, except for those in `other_used_keys`.
        """
        files = []
        for key, file in self.by_key.items():
            if file.name in names:
                files.append(file)
                if file.origin and not file.data:
                    file.cursor.warn(f"this {self.kind} is empty, so its tasks get an empty file")
            elif file.origin and key not in other_used_keys:
                file.cursor.note(
                    f"this {self.kind} is not used by any service and will not be created"
                )
        return sorted(files, key=lambda file: file.name)


def specs_of(kind: type[F], files: Iterable[ParsedFile]) -> tuple[F, ...]:
    """Return the specs of the configs or secrets to create, omitting external ones."""
    return tuple(
        kind(
            name=file.name, data=file.data, labels=file.labels, is_template=file.origin.is_template
        )
        for file in files
        if file.origin
    )


def read_configs(cursor: Cursor | None, stack_name: str) -> Files:
    """Read the top-level `configs` section, recording any errors."""
    read = functools.partial(_file, keys.CONFIG, CONFIG_LIMIT_BYTES)
    return Files("config", stack_name, _read(cursor, stack_name, read))


def read_secrets(cursor: Cursor | None, stack_name: str) -> Files:
    """Read the top-level `secrets` section, recording any errors."""
    read = functools.partial(_file, keys.SECRET, SECRET_LIMIT_BYTES)
    return Files("secret", stack_name, _read(cursor, stack_name, read))


def _read(
    cursor: Cursor | None, stack_name: str, read: Callable[[ParsedFile, str, Cursor], ParsedFile]
) -> dict[str, ParsedFile]:
    files: dict[str, ParsedFile] = {}
    for key, value in cursor.attempt_list(Cursor.entries) if cursor else []:
        key_cursor = Cursor(key, value.path, value.source, value.engine)
        default = ParsedFile(f"{stack_name}_{key.text}", key_cursor)
        file = value.attempt(functools.partial(read, default, key.text), default)
        key_cursor.attempt(functools.partial(_check_name, file.name), None)
        files[key.text] = file
    return files


def _file(
    section: keys.Section, limit: int, default: ParsedFile, key: str, cursor: Cursor
) -> ParsedFile:
    fields = cursor.fields(section)
    is_external, old_name = fields.read("external", read_external, (False, ""))
    name = fields.read("name", Cursor.text, old_name)
    if is_external:
        warn_ignored_external_keys(fields, section.name.removeprefix("a "))
        return ParsedFile(name or key, default.cursor)
    known = [source for source in _SOURCES if source in section.supported]
    sources = [source for source in known if source in fields]
    if len(sources) != 1:
        choices = f"one of {', '.join(map(repr, known))} or 'external: true'"
        raise cursor.error(
            f"'{key[:60]}' requires {choices}" + (", but has more than one" if sources else "")
        )
    source_cursor = fields[sources[0]]
    fallback: tuple[Origin | None, bytes] = (None, UNKNOWN)
    origin, data = source_cursor.attempt(functools.partial(_content, section, sources[0]), fallback)
    if len(data) > limit:
        source_cursor.add_deploy_error(
            f"'{key[:60]}' is {len(data)} bytes, but {section.name} is limited to {limit} bytes "
            f"({limit // 1024} KiB)"
        )
    no_labels: Pairs = ()
    labels = fields.read("labels", Cursor.labels, no_labels)
    is_template = fields.read("template_driver", _template_driver, False)
    if is_template:
        source_cursor.attempt(functools.partial(_check_template, section, data), None)
    elif section is keys.CONFIG:
        text, setting = data.decode(errors="replace"), f"template_driver: {TEMPLATE_DRIVER}"
        warn_if_task_template(source_cursor, text, "this config", setting)
    if origin is not None:
        origin = origin._replace(labels=labels, is_template=is_template)
    # Compose bind-mounts the file, so a script can be executed. Secrets are never executable.
    path = origin.value if origin and origin.key == "file" and section is keys.CONFIG else ""
    mode = FILE_MODE | (0o111 if path and cursor.source.is_executable(path) else 0)
    return ParsedFile(name or default.name, default.cursor, data, labels, origin, mode)


def _template_driver(cursor: Cursor) -> bool:
    """Validate `template_driver` and return True. "golang" is the only supported driver."""
    return cursor.choice({TEMPLATE_DRIVER: True})


def _check_template(section: keys.Section, data: bytes, cursor: Cursor) -> None:
    from skep.domain.checks.files import check_config, check_secret

    try:
        if section is keys.CONFIG:
            check_config(
                ConfigSpec(name="config", data=data, is_template=True), "", allow_empty=True
            )
        else:
            check_secret(
                SecretSpec(name="secret", data=data, is_template=True), "", allow_empty=True
            )
    except Rejected as error:
        cursor.add_deploy_error(error.problem)


def _content(section: keys.Section, source: str, cursor: Cursor) -> tuple[Origin | None, bytes]:
    try:
        origin, data = _read_source(section, source, cursor)
    except SopsError as error:
        raise cursor.error(str(error)) from None
    if section is keys.SECRET and find_encrypted_text(data) is not None:
        raise cursor.error(STILL_ENCRYPTED)
    return origin, data


def _read_source(section: keys.Section, source: str, cursor: Cursor) -> tuple[Origin, bytes]:
    if source == COMMAND:
        command = cursor.text() if cursor.is_scalar else shlex.join(cursor.texts())
        if not command.strip():
            raise cursor.error(f"'{COMMAND}' is empty; specify a command that prints the secret")
        return Origin(source, command, directory=cursor.directory), UNKNOWN
    text = cursor.text()
    if source == "file":
        path = resolve_path(cursor, text.strip())
        data = _file_content(cursor, path)
        data = _decrypt(cursor, data, path) if section is keys.SECRET else data
        return Origin(source, path), data
    if source == "content":
        return Origin(source, text), text.encode()
    variable = text.strip()
    value = portability.find_variable(cursor.source.environ, variable)
    decryptor = cursor.source.decryptor
    if value is None:
        if not decryptor.has_unknown_names:
            cursor.add_deploy_error(
                f"variable '{variable[:60]}' is not set; set it in the environment or with "
                "--env-file"
            )
    elif problem := describe_misuse(value, cursor.path):
        if section is not keys.SECRET:
            raise cursor.error(problem)
        value = decryptor.resolve(value)
    data = UNKNOWN if value is None else value.encode("utf-8", "surrogateescape")
    return Origin(source, variable), data


def _decrypt(cursor: Cursor, data: bytes, path: str) -> bytes:
    try:
        plaintext = cursor.source.decryptor.read_secret(data, path)
    except SopsError as error:
        raise cursor.error(f"{path}: {error}") from None
    return UNKNOWN if plaintext is None else plaintext


def _file_content(cursor: Cursor, path: str) -> bytes:
    """Read a file's content. A read error prevents deployment, but not displaying the stack."""
    try:
        return cursor.read_file(path)
    except StackFileError as error:
        error.is_deploy_only = True
        cursor.source.problems.add(error)
        return UNKNOWN


def _check_name(name: str, cursor: Cursor) -> None:
    if len(name) > NAME_LIMIT or not values.FILE_NAME.fullmatch(name):
        raise cursor.error(
            f"invalid name '{name[:80]}': use up to {NAME_LIMIT} letters, digits, '-', '_' and "
            "'.', starting and ending with a letter or digit"
        )
