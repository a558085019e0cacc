"""Reads a backup destination's address and credentials from flags, files and the environment."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

from skep.cli.errors import Exit, Failure
from skep.cli.parser.destinations import EndpointOptions
from skep.domain.checks import destinations as checks
from skep.domain.rows.backups import BackupCredentials, BackupEndpoint
from skep.errors import Rejected

# Matches environment files, shell scripts, and the AWS CLI's credentials file.
_ASSIGNMENT = r"""(?im)^[ \t]*(?:export +)?(aws_\w+) *= *["']?([^\s"']+)"""


def read_endpoint(url: str, options: EndpointOptions) -> tuple[BackupEndpoint, BackupCredentials]:
    """Return a validated endpoint and its credentials with full access.

    Raises:
        Failure: A value is missing or invalid, or a file cannot be read.
    """
    try:
        url, user = checks.parse_url(url)
        endpoint = read_endpoint_flags(url, options)
        checks.check_endpoint(endpoint)
        if options.credentials is not None:
            credentials = read_credentials(options.credentials, user)
        elif checks.is_sftp(url):
            raise Failure("SFTP requires --credentials with an SSH private key", Exit.USAGE)
        else:
            credentials = _parse_s3_keys(os.environ, "without --credentials, the environment")
        checks.check_credentials(url, credentials, "--credentials")
    except Rejected as error:
        raise Failure(str(error), Exit.USAGE) from None
    return endpoint, credentials


def read_endpoint_flags(url: str, options: EndpointOptions) -> BackupEndpoint:
    """Return the endpoint that the flags describe. Raises Failure if a file cannot be read."""
    host_key = options.host_key
    if host_key:
        match = re.search(checks.HOST_KEY, host_key) or re.search(checks.HOST_KEY, _read(host_key))
        if match is None:
            raise Failure(f"--host-key: {host_key} does not contain an SSH public key", Exit.USAGE)
        host_key = match[0]
    certificate = "" if options.ca_file is None else _read(options.ca_file)
    return BackupEndpoint(
        url=url, region=options.region, ca_certificate=certificate, host_key=host_key
    )


def read_credentials(path: str, user: str = "") -> BackupCredentials:
    """Read an S3 key pair, or the SSH private key of `user`. Raises Failure if there is neither."""
    text = _read(path)
    if "PRIVATE KEY-----" in text:
        return BackupCredentials(user=user, secret=text.strip() + "\n")
    assignments = re.findall(_ASSIGNMENT, text)
    variables = {name.upper(): value for name, value in assignments}
    if len(variables) < len(assignments):
        raise Failure(f"{path} contains several key pairs; use a file with only one", Exit.USAGE)
    return _parse_s3_keys(variables, f"{path} is not an SSH private key, so it")


def _parse_s3_keys(variables: Mapping[str, str], source: str) -> BackupCredentials:
    user, secret = variables.get("AWS_ACCESS_KEY_ID"), variables.get("AWS_SECRET_ACCESS_KEY")
    if not user or not secret:
        raise Failure(f"{source} must set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY", Exit.USAGE)
    if variables.get("AWS_SESSION_TOKEN"):
        message = "temporary credentials (AWS_SESSION_TOKEN) are not supported; use an access key"
        raise Failure(message, Exit.USAGE)
    return BackupCredentials(user=user, secret=secret)


def _read(path: str) -> str:
    try:
        with Path(path).open(encoding="utf-8", errors="replace") as file:
            return file.read(checks.PEM_LIMIT + 1)
    except OSError as error:
        raise Failure(f"cannot read {path}: {error.strerror}", Exit.USAGE) from None
