"""Passes a repository's address and credentials to restic, never in arguments or on disk."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
from typing import BinaryIO, NamedTuple
from urllib.parse import quote, urlsplit

from skep.domain.messages.backups import Repository
from skep.restic.errors import Failure, ResticError
from skep.runtime import syscalls
from skep.runtime.confinement.grant import FILES, SCRATCH, Grant, confine

SYSTEM_PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_INHERITED = ("SSL_CERT_FILE", "SSL_CERT_DIR")
_SSH_LOG = "ssh.log"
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
    grant: Grant = Grant()
    """What restic needs, including the files that the arguments and the environment name."""


def find_executable(name: str, package: str) -> str:
    """Return the path of an executable. Raises ResticError if `package` must be installed."""
    if path := shutil.which(name, path=os.environ.get("PATH", SYSTEM_PATH)):
        return path
    raise ResticError(
        Failure.NOT_INSTALLED,
        f'executable "{name}" not found on {os.uname().nodename}; install the {package} package',
    )


@contextlib.contextmanager
def open_backend(repository: Repository, grant: Grant) -> Iterator[Backend]:
    """Yield the settings for one restic command, which needs `grant` for its own work."""
    endpoint, credentials = repository.endpoint, repository.credentials
    if endpoint is None:
        raise ResticError(Failure.UNREACHABLE, "no connection to the node that stores it")
    url = f"{endpoint.url.rstrip('/')}/{repository.path}"
    if url.startswith("rest:") and credentials.secret:
        # Version 0.14 accepts these credentials only in the address.
        login = f"{quote(credentials.user, safe='')}:{quote(credentials.secret, safe='')}"
        url = url.replace("://", f"://{login}@", 1)
    inherited = {name: os.environ[name] for name in _INHERITED if name in os.environ}
    environment = {
        "SHELL": "/bin/sh",
        **inherited,
        "RESTIC_REPOSITORY": url,
        "RESTIC_PASSWORD": repository.password,
    }
    arguments: tuple[str, ...] = ()
    ssh_log = None
    with contextlib.closing(_SharedFiles()) as files, contextlib.ExitStack() as stack:
        if url.startswith("sftp:"):
            if grant.scratch:
                ssh_log = stack.enter_context(_create_ssh_log(grant.scratch))
            arguments = ("--option", f"sftp.command={_ssh_command(repository, files.add, grant)}")
        else:
            environment["AWS_ACCESS_KEY_ID"] = credentials.user
            environment["AWS_SECRET_ACCESS_KEY"] = credentials.secret
            environment["AWS_DEFAULT_REGION"] = endpoint.region
            if endpoint.ca_certificate:
                arguments = ("--cacert", files.add(endpoint.ca_certificate))
        token = urlsplit(url.removeprefix("rest:")).password
        secrets = filter(None, (repository.password, credentials.secret, token))
        paths = (path for value in inherited.values() for path in value.split(":"))
        readable = () if grant.has_volume else tuple(filter(os.path.isabs, paths))
        grant = grant._replace(
            network=True, readable=readable, files=files.fds, parent_pid=os.getpid()
        )
        yield Backend(arguments, environment, tuple(secrets), ssh_log, grant)


@contextlib.contextmanager
def open_sftp_command(
    repository: Repository, upload: str
) -> Iterator[tuple[tuple[str, ...], tuple[int, ...]]]:
    """Yield a confined command that runs an sftp script from stdin, and the descriptors it needs.

    It has the SSH options of restic, and may read the file at the absolute path `upload`.
    """
    endpoint, credentials = repository.endpoint, repository.credentials
    assert endpoint is not None
    address = urlsplit(endpoint.url)
    with contextlib.closing(_SharedFiles()) as files:
        key = files.add(credentials.secret)
        known_hosts = files.add(f"{_HOST_ALIAS} {endpoint.host_key}")
        options = (*_SSH_OPTIONS, f"UserKnownHostsFile={known_hosts}", f"User={credentials.user}")
        command = confine(
            Grant(network=True, readable=(upload,), files=files.fds, parent_pid=os.getpid()),
            *(find_executable("sftp", "openssh-client"), "-b", "-", "-F", "/dev/null", "-i", key),
            *(f"-o{option}" for option in options),
            *("-P", str(address.port or 22), "--", f"[{address.hostname}]"),
        )
        yield command, files.fds


def _create_ssh_log(scratch: str) -> BinaryIO:
    """Create the log anew, because an earlier command may have left anything in its place."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path := f"{scratch}/{_SSH_LOG}")
    log = open(path, "x+b")  # noqa: SIM115
    # ssh may run as another user. The directory is private.
    os.fchmod(log.fileno(), 0o666)
    return log


def _ssh_command(repository: Repository, share: Callable[[str], str], grant: Grant) -> str:
    endpoint = repository.endpoint
    assert endpoint is not None
    find_executable("ssh", "openssh-client")
    address = urlsplit(endpoint.url)
    key = share(repository.credentials.secret)
    known_hosts = share(f"{_HOST_ALIAS} {endpoint.host_key}")
    options = [*_SSH_OPTIONS, f"UserKnownHostsFile={known_hosts}"]
    if grant.has_volume and os.geteuid() == 0:
        # A task can redirect restic to any file in its root directory. ssh runs this command after
        # authenticating, and so before restic accesses the volume.
        options += ["PermitLocalCommand=yes", f"LocalCommand=rm {key}"]
    words = (
        *("ssh", "-F", "/dev/null", "-i", key),
        *(("-E", f"{SCRATCH}/{_SSH_LOG}") if grant.scratch else ()),
        *(f"-o{option}" for option in options),
        *("-p", str(address.port or 22), "-l", repository.credentials.user or address.username),
        *("-s", "--", address.hostname, "sftp"),
    )
    # restic parses the option as CSV, and then splits it with its own quoting rules.
    if any(not word or set(word) & set("'\"\\,\n") for word in words):
        raise ResticError(Failure.OTHER, "invalid SFTP user or host name")
    return " ".join(f"'{word}'" for word in words)


class _SharedFiles:
    """Files in memory, for `Grant.files`."""

    def __init__(self) -> None:
        self.fds: tuple[int, ...] = ()

    def add(self, text: str) -> str:
        """Return the path from which a confined command can read `text`."""
        self.fds += (fd := syscalls.memfd_create("restic"),)
        os.fchmod(fd, 0o600)
        os.write(fd, f"{text.strip()}\n".encode())
        return f"{FILES}/{fd}"

    def close(self) -> None:
        for fd in self.fds:
            os.close(fd)
