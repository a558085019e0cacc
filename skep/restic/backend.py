"""Passes a repository's address and credentials to restic, never in arguments or on disk."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple
from urllib.parse import quote, urlsplit

from skep.domain.messages.backups import Repository
from skep.restic.errors import Failure, ResticError

SYSTEM_PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_INHERITED = ("PATH", "TMPDIR", "SSL_CERT_FILE", "SSL_CERT_DIR")
_HOST_ALIAS = "destination"
_SSH_OPTIONS = (
    "BatchMode=yes",
    "IdentitiesOnly=yes",
    "StrictHostKeyChecking=yes",
    "GlobalKnownHostsFile=/dev/null",
    "UpdateHostKeys=no",
    "CheckHostIP=no",
    f"HostKeyAlias={_HOST_ALIAS}",
    "ConnectTimeout=20",
    "ServerAliveInterval=15",
    "LogLevel=ERROR",
)


class Backend(NamedTuple):
    """The arguments and environment with which restic opens a repository."""

    arguments: tuple[str, ...]
    environment: dict[str, str]
    secrets: tuple[str, ...]
    """Values to redact from restic's output."""
    ssh_log: BinaryIO | None = None
    """ssh's error messages, which restic can lose when ssh exits."""


def find_executable(name: str, package: str) -> str:
    """Return the path of an executable. Raises ResticError if `package` must be installed."""
    if path := shutil.which(name, path=os.environ.get("PATH", SYSTEM_PATH)):
        return path
    raise ResticError(
        Failure.NOT_INSTALLED,
        f'executable "{name}" not found on {os.uname().nodename}; install the {package} package',
    )


@contextlib.contextmanager
def open_backend(repository: Repository, root: str) -> Iterator[Backend]:
    """Yield the settings for one restic command. The arguments are as for `Restic`."""
    endpoint, credentials = repository.endpoint, repository.credentials
    if endpoint is None:
        raise ResticError(Failure.UNREACHABLE, "no connection to the node that stores it")
    url = f"{endpoint.url.rstrip('/')}/{repository.path}"
    if url.startswith("rest:") and credentials.secret:
        # Version 0.14 accepts these credentials only in the address.
        login = f"{quote(credentials.user, safe='')}:{quote(credentials.secret, safe='')}"
        url = url.replace("://", f"://{login}@", 1)
    inherited = {name: os.environ[name] for name in _INHERITED if name in os.environ and not root}
    environment = {
        "PATH": SYSTEM_PATH,
        "SHELL": "/bin/sh",
        **inherited,
        "RESTIC_REPOSITORY": url,
        "RESTIC_PASSWORD": repository.password,
    }
    arguments: tuple[str, ...] = ()
    ssh_log = None
    with contextlib.ExitStack() as files:

        def share(text: str) -> str:
            return files.enter_context(_share_file(f"{text.strip()}\n", root))

        if endpoint is not None and url.startswith("sftp:"):
            log_path = share("")
            ssh_log = files.enter_context(open(root + log_path, "rb"))
            command = _ssh_command(repository, share, log_path, is_chrooted=bool(root))
            arguments = ("--option", f"sftp.command={command}")
        elif endpoint is not None:
            environment["AWS_ACCESS_KEY_ID"] = credentials.user
            environment["AWS_SECRET_ACCESS_KEY"] = credentials.secret
            environment["AWS_DEFAULT_REGION"] = endpoint.region
            if endpoint.ca_certificate:
                arguments = ("--cacert", share(endpoint.ca_certificate))
        token = urlsplit(url.removeprefix("rest:")).password
        secrets = filter(None, (repository.password, credentials.secret, token))
        yield Backend(arguments, environment, tuple(secrets), ssh_log)


@contextlib.contextmanager
def open_sftp_command(repository: Repository) -> Iterator[tuple[str, ...]]:
    """Yield a command that runs an sftp script from stdin, with the SSH options of restic."""
    endpoint, credentials = repository.endpoint, repository.credentials
    assert endpoint is not None
    address = urlsplit(endpoint.url)
    with (
        _share_file(f"{credentials.secret.strip()}\n", "") as key,
        _share_file(f"{_HOST_ALIAS} {endpoint.host_key}\n", "") as known_hosts,
    ):
        options = (*_SSH_OPTIONS, f"UserKnownHostsFile={known_hosts}", f"User={credentials.user}")
        yield (
            *(find_executable("sftp", "openssh-client"), "-b", "-", "-F", "/dev/null", "-i", key),
            *(f"-o{option}" for option in options),
            *("-P", str(address.port or 22), "--", f"[{address.hostname}]"),
        )


def _ssh_command(
    repository: Repository, share: Callable[[str], str], log_path: str, *, is_chrooted: bool
) -> str:
    endpoint = repository.endpoint
    assert endpoint is not None
    find_executable("ssh", "openssh-client")
    address = urlsplit(endpoint.url)
    key = share(repository.credentials.secret)
    known_hosts = share(f"{_HOST_ALIAS} {endpoint.host_key}")
    options = [*_SSH_OPTIONS, f"UserKnownHostsFile={known_hosts}"]
    if is_chrooted:
        # A task can redirect restic to any file in its root directory. ssh runs this command after
        # authenticating, and so before restic accesses the volume.
        options += ["PermitLocalCommand=yes", f"LocalCommand=rm {key}"]
    words = (
        *(
            "ssh",
            "-F",
            "/dev/null",
            "-E",
            log_path,
            "-i",
            key,
            *(f"-o{option}" for option in options),
        ),
        *("-p", str(address.port or 22), "-l", repository.credentials.user or address.username),
        *("-s", "--", address.hostname, "sftp"),
    )
    # restic parses the option as CSV, and then splits it with its own quoting rules.
    if any(not word or set(word) & set("'\"\\,\n") for word in words):
        raise ResticError(Failure.OTHER, "invalid SFTP user or host name")
    return " ".join(f"'{word}'" for word in words)


@contextlib.contextmanager
def _share_file(text: str, root: str) -> Iterator[str]:
    """Yield a path from which child processes can read `text`."""
    if root or sys.platform != "linux":
        with tempfile.TemporaryDirectory(dir=f"{root}/tmp" if root else None) as directory:
            path = Path(directory, "file")
            path.touch(0o600)
            path.write_text(text)
            yield str(path).removeprefix(root)
        return
    with open(os.memfd_create("restic"), "w") as file:
        os.fchmod(file.fileno(), 0o600)
        file.write(text)
        file.flush()
        # ssh closes the descriptors that it inherits.
        yield f"/proc/{os.getpid()}/fd/{file.fileno()}"
