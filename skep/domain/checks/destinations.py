"""Validates the addresses and credentials of backup destinations.

These values reach restic and ssh on every node. The patterns therefore list what is allowed, which
excludes restic's other backends, ssh options, quotes and escapes. Errors never repeat a value,
because it may contain a secret.
"""

from __future__ import annotations

import re

from skep.domain.rows.backups import BackupCredentials, BackupEndpoint
from skep.errors import invalid_field

URL_LIMIT = 512
PEM_LIMIT = 32 * 1024
PORT_LIMIT = 65535

_SERVER = r"(?:[A-Za-z0-9][A-Za-z0-9.-]*|\[[0-9A-Fa-f:]+\])(?::(?P<port>[0-9]{1,5}))?"
_PATH = r"(?:/\.?[A-Za-z0-9_][A-Za-z0-9_.-]*)+"
_URL = rf"(?:s3:https?|(?P<sftp>sftp))://{_SERVER}(?(sftp)/?){_PATH}"
# restic rejects other names, even if the server accepts them.
_BUCKET = r"(?!.*(?:\.\.|\.-|-\.)|\d+(?:\.\d+){3}$)[A-Za-z0-9].{1,61}[A-Za-z0-9]"
_USER = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}"
HOST_KEY = r"(?:ssh-ed25519|ssh-rsa|ecdsa-sha2-nistp\d{3}) [A-Za-z0-9+/]{32,4096}={0,2}"


def is_sftp(url: str) -> bool:
    """Return whether a valid URL refers to an SFTP server rather than to S3."""
    return url.startswith("sftp:")


def parse_url(text: str) -> tuple[str, str]:
    """Return the canonical form of a URL, and the SFTP user that it specifies, if any.

    This also accepts restic's short forms, `s3:HOST/BUCKET` and `sftp:USER@HOST:/PATH`.

    Raises:
        Rejected: The URL is not a valid S3 or SFTP URL.
    """
    url, user = text.rstrip("/"), ""
    if "://" not in url:
        url = re.sub("^s3:", "s3:https://", url)
        url = re.sub("^sftp:([^:/]+):", r"sftp://\1/", url)
    if match := re.fullmatch(f"sftp://({_USER})@(.*)", url):
        user, url = match[1], f"sftp://{match[2]}"
    _check_url(url)
    return url, user


def _check_url(url: str) -> None:
    match = re.fullmatch(_URL, url) if len(url) <= URL_LIMIT else None
    if match is None or not 0 < int(match["port"] or 1) <= PORT_LIMIT:
        raise invalid_field(
            "url",
            "must be s3:https://HOST[:PORT]/BUCKET[/PREFIX] or sftp://HOST[:PORT]//PATH, without "
            "a password, and with only letters, digits, '_', '.' and '-' in the path",
        )


def check_endpoint(endpoint: BackupEndpoint) -> None:
    """Raise Rejected unless an endpoint is valid and its URL is in canonical form."""
    _check_url(endpoint.url)
    if is_sftp(endpoint.url):
        if endpoint.region or endpoint.ca_certificate:
            raise invalid_field("endpoint", "a region and a CA certificate apply only to S3")
        if not re.fullmatch(HOST_KEY, endpoint.host_key):
            raise invalid_field(
                "host_key",
                "SFTP requires the server's public key (--host-key), such as the content of its "
                "/etc/ssh/ssh_host_ed25519_key.pub",
            )
        return
    if not re.fullmatch(_BUCKET, endpoint.url.split("/")[3]):
        raise invalid_field(
            "url",
            "the bucket name must have 3 to 63 characters, start and end with a letter or digit, "
            "not contain '..', '.-' or '-.', and not be an IP address",
        )
    if endpoint.host_key:
        raise invalid_field("host_key", "applies only to SFTP")
    if not re.fullmatch("[A-Za-z0-9_-]{0,64}", endpoint.region):
        raise invalid_field("region", "must be a name such as eu-central-1")
    if endpoint.ca_certificate and not _is_pem(endpoint.ca_certificate, "CERTIFICATE"):
        raise invalid_field("ca_certificate", "must be a PEM certificate of at most 32 KiB")
    if endpoint.ca_certificate and not endpoint.url.startswith("s3:https:"):
        raise invalid_field("ca_certificate", "requires an https URL")


def check_credentials(url: str, credentials: BackupCredentials, field: str) -> None:
    """Raise Rejected unless credentials have the format that the server at `url` needs."""
    if not is_sftp(url):
        parts = credentials.user, credentials.secret
        if not all(re.fullmatch("[!-~]{1,512}", part) for part in parts):
            raise invalid_field(field, "S3 requires an access key ID and a secret access key")
    elif not re.fullmatch(_USER, credentials.user):
        raise invalid_field(field, "SFTP requires a valid user name, as in sftp://USER@HOST//PATH")
    elif not _is_pem(credentials.secret, "PRIVATE KEY"):
        raise invalid_field(field, "SFTP requires an SSH private key without a passphrase")


def _is_pem(text: str, label: str) -> bool:
    return len(text) <= PEM_LIMIT and text.isascii() and f" {label}-----" in text
