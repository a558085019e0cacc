"""Validation of configs, secrets and registry credentials."""

from __future__ import annotations

import re

from skep.domain.checks import service
from skep.domain.ciphertext import STILL_ENCRYPTED, find_encrypted_text
from skep.domain.messages.files import SetRegistryRequest
from skep.domain.options.templates import check_file
from skep.domain.options.values import FILE_NAME as NAME
from skep.domain.options.values import name_problem
from skep.domain.project import is_part_name
from skep.domain.rows.users import STACKS_PATTERN
from skep.domain.spec.imagename import DOCKER_HUB
from skep.domain.spec.storage import CONFIG_LIMIT_BYTES, SECRET_LIMIT_BYTES, ConfigSpec, SecretSpec
from skep.errors import invalid_field

NAME_LIMIT = 64

# The names that `docker login` and its config files use for Docker Hub.
_DOCKER_HUB_NAMES = ("", "index.docker.io", "registry-1.docker.io", DOCKER_HUB)
_REGISTRY = re.compile(r"(?:[a-z0-9](?:[a-z0-9.-]*[a-z0-9])?|\[[0-9a-f:.]+\])(?::[0-9]{1,5})?")
_REGISTRY_LIMIT = 255
_USERNAME_LIMIT = 256
# The longest passwords are the keys and tokens of cloud registries, at a few KiB.
_PASSWORD_LIMIT = 16 * 1024
_MAX_QUOTED_LENGTH = 80


def check_config(spec: ConfigSpec, field: str = "spec", *, allow_empty: bool = False) -> None:
    """Validate a config. Raise Rejected if it is invalid."""
    _check_file(spec, "config", CONFIG_LIMIT_BYTES, field, allow_empty)


def check_secret(spec: SecretSpec, field: str = "spec", *, allow_empty: bool = False) -> None:
    """Validate a secret. Raise Rejected if it is invalid; the error never includes its data."""
    _check_file(spec, "secret", SECRET_LIMIT_BYTES, field, allow_empty)
    # Mounted files are stored as secrets too, and are shipped unchanged.
    if not is_part_name(spec.name) and find_encrypted_text(spec.data) is not None:
        raise invalid_field(f"{field}.data", STILL_ENCRYPTED)


def _check_file(
    spec: ConfigSpec | SecretSpec, kind: str, limit: int, field: str, allow_empty: bool
) -> None:
    if not spec.name:
        raise invalid_field(f"{field}.name", "a name is required")
    if len(spec.name) > NAME_LIMIT:
        raise invalid_field(
            f"{field}.name", f"'{spec.name[:NAME_LIMIT]}...' is longer than {NAME_LIMIT} characters"
        )
    if not NAME.fullmatch(spec.name):
        raise invalid_field(
            f"{field}.name",
            f"invalid {kind} name {spec.name!r}: must consist of letters and digits, optionally "
            "separated by '-', '_' or '.'",
        )
    if not (spec.data or allow_empty):
        raise invalid_field(f"{field}.data", f"{kind} {spec.name!r} is empty")
    size = len(spec.data)
    if size > limit:
        raise invalid_field(
            f"{field}.data",
            f"{kind} {spec.name!r} is too large: {size} bytes, the limit is {limit} "
            f"({limit // 1024} KiB)",
        )
    if spec.is_template:
        _check_template(spec, kind, f"{field}.data")
    service.check_labels(spec.labels, f"{field}.labels")


def _check_template(spec: ConfigSpec | SecretSpec, kind: str, field: str) -> None:
    """Validate a templated config or secret. Errors give only a position in its data."""
    try:
        check_file(spec.data.decode(), field)
    except UnicodeDecodeError:
        raise invalid_field(
            field, f"{kind} {spec.name!r} is a template and must be UTF-8 text"
        ) from None


def check_stack_name(name: str, field: str) -> None:
    """Raise Rejected if `name` is not a valid stack name."""
    if problem := name_problem("stack", name):
        raise invalid_field(field, problem)


def registry_name(text: str) -> str:
    """Return the canonical name under which a registry's credentials are stored.

    The scheme and path are removed, and all Docker Hub aliases become "docker.io". Credentials that
    are limited to some stacks keep their "PATTERN@" prefix.
    """
    stacks, separator, address = text.strip().rpartition("@")
    host = re.sub(r"^https?://", "", address.lower()).partition("/")[0]
    return stacks + separator + (DOCKER_HUB if host in _DOCKER_HUB_NAMES else host)


def check_registry(request: SetRegistryRequest) -> None:
    """Validate registry credentials. Raise Rejected if they are invalid.

    The error message never includes the password.
    """
    stacks, separator, address = registry_name(request.name).rpartition("@")
    is_address = len(address) <= _REGISTRY_LIMIT and _REGISTRY.fullmatch(address)
    if not is_address or (separator and not STACKS_PATTERN.fullmatch(stacks)):
        raise invalid_field(
            "name",
            f"invalid registry address {request.name[:_MAX_QUOTED_LENGTH]!r}: expected an address "
            "such as registry.example.com:5000, or shop*@registry.example.com:5000 to limit it to "
            "some stacks",
        )
    username = request.username
    if not username or len(username) > _USERNAME_LIMIT or not username.isprintable():
        raise invalid_field("username", f"must be 1 to {_USERNAME_LIMIT} printable characters")
    if not request.password:
        raise invalid_field("password", "required")
    if len(request.password) > _PASSWORD_LIMIT:
        raise invalid_field("password", f"must be at most {_PASSWORD_LIMIT} characters")
