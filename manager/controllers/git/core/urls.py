"""Validates where a stack's files are, so that only plain HTTPS and SSH locations are stored.

Errors never quote a URL or a credential, because a rejected URL may contain a token.
"""

from __future__ import annotations

import ipaddress
import posixpath
import re
from typing import NamedTuple
from urllib.parse import unquote

from skep.domain.base import replace
from skep.domain.rows.git import GitCredentials, GitSpec
from skep.errors import Rejected, invalid_field

BRANCHES, TAGS = "refs/heads/", "refs/tags/"
DEFAULT_USER = "git"
DEFAULT_PORTS = {"https": 443, "ssh": 22}

URL_LIMIT = 1024
NAME_LIMIT = 255
"""The length of a reference, a path, a profile or a username."""
LIST_LIMIT = 32
# Enough for an RSA key with 16,384 bits, or for a few root certificates.
KEY_LIMIT = 16 * 1024

_SERVER = r"(?:(?P<user>[^/]*)@)?(?P<host>\[[^/\]]*\]|[^/:@]*)"
_URL = re.compile(rf"(?P<scheme>(?i:https|ssh))://{_SERVER}(?::(?P<port>[^/]*))?(?P<path>/.*)?")
_SCP_LIKE = re.compile(rf"{_SERVER}:(?!:|//)(?P<path>.*)")
_HOST = re.compile(r"(?=.{1,253}$)(\w[\w-]{0,62}\.)*\w[\w-]{0,62}\.?", re.ASCII)
_USER = re.compile(r"\w[\w.+-]{0,63}", re.ASCII)
_PATH = re.compile(r"(?!/*-)([\w.~+=,@/-]|%[2-9A-Fa-f][0-9A-Fa-f])+", re.ASCII)
# See git-check-ref-format(1).
_INVALID_REFERENCE = re.compile(r"[ ~^:?*\[\\]|\.\.|@\{|//|/\.|\.lock(/|$)|[/.]$")
_HOST_KEY = re.compile(r"(ssh-ed25519|ssh-rsa|ecdsa-sha2-nistp(256|384|521)) [A-Za-z0-9+/]+={0,2}")
_CERTIFICATE = re.compile(
    r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\r\n]+-----END CERTIFICATE-----"
)
_PROFILE = re.compile(r"[A-Za-z0-9][\w.-]*", re.ASCII)
_FORMS = "use https://HOST/PATH, ssh://USER@HOST/PATH or USER@HOST:PATH"


class GitUrl(NamedTuple):
    """The parts of a repository's URL."""

    scheme: str
    """Either "https" or "ssh"."""
    user: str
    """For SSH, the user to log in as."""
    host: str
    """A lowercase name, or an IP address without brackets."""
    port: int
    path: str
    """As written. Only an scp-like URL can have a relative path."""
    is_scp_like: bool = False

    @property
    def server(self) -> str:
        """The host, with the port unless it is the default."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == DEFAULT_PORTS[self.scheme] else f"{host}:{self.port}"

    @property
    def ssh_path(self) -> str:
        """The path that Git passes to the command on an SSH server."""
        if self.is_scp_like:
            return self.path
        return unquote(self.path[1:] if self.path.startswith("/~") else self.path)

    def __str__(self) -> str:
        """Return the URL in its normal form."""
        server = f"{self.user}@{self.server}" if self.user else self.server
        if self.is_scp_like:
            return f"{server}:{self.path}"
        return f"{self.scheme}://{server}{self.path}"


def parse_url(url: str) -> GitUrl:
    """Parse an HTTPS, SSH or scp-like URL. Raise Rejected for anything else."""
    if len(url) > URL_LIMIT:
        raise invalid_field("url", f"must be at most {URL_LIMIT} characters long")
    if url.lower().startswith(("http://", "git://")):
        raise invalid_field("url", f"unencrypted protocols are not supported; {_FORMS}")
    match = _URL.fullmatch(url) or _SCP_LIKE.fullmatch(url)
    if match is None:
        raise invalid_field("url", f"not the URL of a remote Git repository; {_FORMS}")
    parts = match.groupdict()
    scheme, user = parts.get("scheme", "ssh").lower(), parts["user"]
    if user is not None and (scheme == "https" or ":" in user):
        raise invalid_field(
            "url", "must not contain a username, password or token; pass credentials separately"
        )
    if scheme == "ssh" and not _USER.fullmatch(user := user or DEFAULT_USER):
        raise invalid_field("url", f"invalid user; {_FORMS}")
    port = parts.get("port") or str(DEFAULT_PORTS[scheme])
    if not (port.isascii() and port.isdigit() and 0 < int(port) < 65536):
        raise invalid_field("url", f"the port must be a number from 1 to 65535; {_FORMS}")
    path = (parts["path"] or "").rstrip("/")
    if not _PATH.fullmatch(path) or ".." in unquote(path).split("/"):
        raise invalid_field(
            "url", "must end with the path of a repository, without a query or special characters"
        )
    host = _parse_host(parts["host"])
    return GitUrl(scheme, user or "", host, int(port), path, is_scp_like="scheme" not in parts)


def _parse_host(host: str) -> str:
    if _HOST.fullmatch(host):
        return host.lower()
    try:
        if host.startswith("[") and "%" not in host:
            return str(ipaddress.IPv6Address(host[1:-1]))
    except ValueError:
        pass
    raise invalid_field("url", f"invalid host; {_FORMS}")


def is_valid_reference(reference: str) -> bool:
    """Return whether this is the full name of a branch or a tag."""
    return (
        reference.startswith((BRANCHES, TAGS))
        and len(reference) <= NAME_LIMIT
        and reference.isprintable()
        and not _INVALID_REFERENCE.search(reference)
    )


def describe_reference(reference: str) -> str:
    """Return a phrase such as 'branch "main"' for a full name, which may be empty."""
    if reference.startswith(TAGS):
        return f'tag "{reference.removeprefix(TAGS)}"'
    return f'branch "{reference.removeprefix(BRANCHES)}"' if reference else "the default branch"


def is_valid_host_key(key: str) -> bool:
    """Return whether this is a public key in OpenSSH format, without a comment."""
    return len(key) <= KEY_LIMIT and _HOST_KEY.fullmatch(key) is not None


def normalize_spec(spec: GitSpec) -> GitSpec:
    """Return the spec in its normal form. Raise Rejected, with the field, if it is invalid."""
    url = parse_url(spec.url)
    if spec.reference and not is_valid_reference(spec.reference):
        raise invalid_field(
            "reference", f"{spec.reference[:NAME_LIMIT]!r} is not a valid branch or tag"
        )
    for field in ("files", "env_files", "profiles"):
        if len(getattr(spec, field)) > LIST_LIMIT:
            raise invalid_field(field, f"must have at most {LIST_LIMIT} entries")
    for profile in spec.profiles:
        if len(profile) > NAME_LIMIT or not (profile == "*" or _PROFILE.fullmatch(profile)):
            raise invalid_field("profiles", f"{profile[:NAME_LIMIT]!r} is not a valid profile")
    return replace(
        spec,
        url=str(url),
        files=tuple(_normalize_path("files", path) for path in spec.files),
        env_files=tuple(_normalize_path("env_files", path) for path in spec.env_files),
        host_key=_normalize_host_key(url, spec.host_key),
        ca_certificate=_normalize_certificates(url, spec.ca_certificate),
    )


def _normalize_path(field: str, path: str) -> str:
    normal = posixpath.normpath(path)
    is_inside = normal.partition("/")[0] not in ("", ".", "..") and normal != "-"
    if len(path) > NAME_LIMIT or not path.isprintable() or not is_inside:
        raise invalid_field(
            field, f"{path[:NAME_LIMIT]!r} must be a file, relative to the root of the repository"
        )
    return normal


def _normalize_host_key(url: GitUrl, text: str) -> str:
    if not text:
        return ""
    if url.scheme != "ssh":
        raise invalid_field("host_key", "applies only to SSH URLs")
    # A line of ssh-keyscan or known_hosts starts with the host, and a .pub file has a comment.
    keys = [match[0] for match in _HOST_KEY.finditer(text)] if len(text) <= KEY_LIMIT else []
    if len(keys) != 1:
        raise invalid_field("host_key", 'must be one public key, such as "ssh-ed25519 AAAA..."')
    return keys[0]


def _normalize_certificates(url: GitUrl, text: str) -> str:
    if not text:
        return ""
    if url.scheme != "https":
        raise invalid_field("ca_certificate", "applies only to HTTPS URLs")
    if len(text) > KEY_LIMIT:
        raise invalid_field(
            "ca_certificate", f"must be at most {KEY_LIMIT >> 10} KiB; pass only the server's CA"
        )
    # The file may also contain a private key, which must not be stored in the spec.
    if not (certificates := _CERTIFICATE.findall(text)):
        raise invalid_field("ca_certificate", "must contain a certificate in PEM format")
    return "".join(f"{certificate}\n" for certificate in certificates)


def validate_credentials(url: str, credentials: GitCredentials) -> None:
    """Raise Rejected if the credentials are malformed, or do not suit the URL's protocol."""
    username, password, key = credentials.username, credentials.password, credentials.ssh_key
    if len(username) > NAME_LIMIT or max(len(password), len(key)) > KEY_LIMIT:
        raise Rejected("the credentials are too long", field="credentials")
    if parse_url(url).scheme == "ssh":
        if username or password:
            raise invalid_field("password", "an SSH URL requires a private key instead")
        if key and "PRIVATE KEY-----" not in key:
            raise invalid_field("ssh_key", "must be a private key in OpenSSH or PEM format")
    elif key:
        raise invalid_field(
            "ssh_key", "an HTTPS URL requires a password or an access token instead"
        )
    elif ":" in username or not username.isprintable():
        raise invalid_field("username", "must not contain ':' or control characters")
    elif not password.isprintable():
        raise invalid_field("password", "must be a single line without control characters")
    elif username and not password:
        raise invalid_field("password", "is required with a username")
