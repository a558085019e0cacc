"""Tests what a destination's credentials can do, using small files that are deleted afterward.

The tests use libcurl and sftp. restic retries denied requests for minutes, reports success for
denied deletions, and cannot delete a repository that it has created.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
import ssl
import subprocess
from typing import NamedTuple
from urllib.parse import quote, urlsplit

import pycurl

from skep.domain.checks.destinations import is_sftp
from skep.domain.messages.backups import Repository
from skep.domain.rows.backups import (
    CLUSTER_REPOSITORY,
    BackupCredentials,
    BackupDestination,
    BackupEndpoint,
)
from skep.domain.tasktext import error_text, reveal
from skep.errors import CallError
from skep.explain.text import printable
from skep.manager.database.rpc.errors import failed_precondition
from skep.restic.backend import open_sftp_command
from skep.restic.errors import ResticError
from skep.restic.runner import Restic

PROBE_DEADLINE_S = 90
REQUEST_DEADLINE_S = 30
RESPONSE_LIMIT_BYTES = 64 * 1024
ERROR_LIMIT = 300
# A small file without sensitive content, which every machine has.
_UPLOAD = "/proc/sys/kernel/ostype"
_CONTENT = b"Skep wrote this file to test its access. It can be deleted.\n"

CAN_DELETE = (
    "the worker credentials can delete backups, so a compromised node could destroy the backups of "
    "every volume"
)
CAN_OVERWRITE = (
    "the worker credentials cannot delete backups, but can overwrite them; enable versioning on "
    "the bucket to be able to undo that"
)
CAN_READ_OTHERS = (
    "all workers use the same credentials, so a node can download the backups of other volumes, "
    "although it cannot decrypt them"
)
CAN_REACH_CLUSTER = (
    "the worker credentials have access to the files of the cluster's backup, although workers "
    "cannot decrypt them"
)
NO_TLS = "the connection does not use TLS; backups are encrypted, but requests can be intercepted"


async def probe_destination(destination: BackupDestination, probe_id: str) -> tuple[str, ...]:
    """Return warnings about what an external destination does not enforce.

    Raises:
        CallError: The server is unreachable or denies a required operation, or restic cannot run.
    """
    endpoint = destination.endpoint
    assert endpoint is not None
    probe = _probe_sftp if is_sftp(endpoint.url) else _probe_s3
    try:
        async with asyncio.timeout(PROBE_DEADLINE_S):
            await Restic(_locate(endpoint, destination.manager_credentials)).version()
            return await asyncio.to_thread(probe, destination, endpoint, f"probe-{probe_id}")
    except (TimeoutError, subprocess.TimeoutExpired):
        raise failed_precondition(f"cannot use {endpoint.url}: the test timed out") from None
    except (ResticError, CallError, OSError) as error:
        # Only admins test destinations, and the test involves no task.
        reason = reveal(error_text(error))
        raise failed_precondition(f"cannot use {endpoint.url}: {reason}") from None


def _locate(endpoint: BackupEndpoint, credentials: BackupCredentials) -> Repository:
    return Repository(path="", password="", endpoint=endpoint, credentials=credentials)


class _S3Client(NamedTuple):
    endpoint: BackupEndpoint
    credentials: BackupCredentials
    role: str

    def require(self, action: str, key: str) -> None:
        """Perform an action. Raises CallError if it fails."""
        status, body = self._request(action, key)
        if status // 100 != 2:
            raise self._error(action, key, status, body)
        if action == "read" and body != _CONTENT:
            raise failed_precondition("the server did not return the data that was written")

    def is_allowed(self, action: str, key: str) -> bool:
        """Attempt an action. Raises CallError if it fails for any reason other than a denial."""
        status, body = self._request(action, key)
        if status // 100 != 2 and status not in (401, 403):
            raise self._error(action, key, status, body)
        return status // 100 == 2

    def _error(self, action: str, key: str, status: int, body: bytes) -> CallError:
        match = re.search(rb"<Code>(\w{1,64})</Code>", body)
        code = f" {match[1].decode()}" if match else ""
        advice = {
            403: "check the access key and its permissions",
            404: "check that the bucket exists",
        }.get(status, "check the URL and --region, and use the bucket's regional endpoint")
        return failed_precondition(
            f"the {self.role} credentials cannot {action} {key} (HTTP {status}{code}); {advice}"
        )

    def _request(self, action: str, key: str) -> tuple[int, bytes]:
        url = f"{self.endpoint.url.removeprefix('s3:')}/{key}"
        if action == "list":
            *bucket, prefix = url.split("/", 4)
            url = f"{'/'.join(bucket)}/?list-type=2&max-keys=1&prefix={quote(prefix, safe='')}"
        body = bytearray()

        def receive(chunk: bytes) -> int:
            body.extend(chunk)
            return len(chunk) if len(body) <= RESPONSE_LIMIT_BYTES else 0

        content = _CONTENT if action == "write" else b""
        digest = f"x-amz-content-sha256: {hashlib.sha256(content).hexdigest()}"
        with contextlib.closing(self._create_handle()) as curl:
            curl.setopt(pycurl.URL, url)
            curl.setopt(
                pycurl.CUSTOMREQUEST, {"write": "PUT", "delete": "DELETE"}.get(action, "GET")
            )
            curl.setopt(pycurl.HTTPHEADER, [digest, "Content-Type: application/octet-stream"])
            curl.setopt(pycurl.WRITEFUNCTION, receive)
            if content:
                curl.setopt(pycurl.POSTFIELDS, content)
            try:
                curl.perform()
            except pycurl.error as error:
                raise failed_precondition(printable(str(error.args[-1]))) from None
            return curl.getinfo(pycurl.RESPONSE_CODE), bytes(body)

    def _create_handle(self) -> pycurl.Curl:
        # Hosted services name the region in the endpoint, as in s3.eu-central-1.amazonaws.com.
        named = re.search(r"//s3[.-]([a-z]+-[a-z0-9-]+)\.[^./]+\.", self.endpoint.url)
        region = self.endpoint.region or (named[1] if named else "us-east-1")
        curl = pycurl.Curl()
        curl.setopt(pycurl.AWS_SIGV4, f"aws:amz:{region}:s3")
        curl.setopt(pycurl.USERNAME, self.credentials.user)
        curl.setopt(pycurl.PASSWORD, self.credentials.secret)
        curl.setopt(pycurl.TIMEOUT, REQUEST_DEADLINE_S)
        curl.setopt(pycurl.NOSIGNAL, 1)
        # restic does not inherit proxy settings either.
        curl.setopt(pycurl.PROXY, "")
        if self.endpoint.ca_certificate:
            curl.setopt(pycurl.CAINFO_BLOB, self.endpoint.ca_certificate.encode())
        elif system_file := ssl.get_default_verify_paths().cafile:
            curl.setopt(pycurl.CAINFO, system_file)
        return curl


def _probe_s3(row: BackupDestination, endpoint: BackupEndpoint, name: str) -> tuple[str, ...]:
    manager = _S3Client(endpoint, row.manager_credentials, "manager")
    worker = _S3Client(endpoint, row.worker_credentials, "worker")
    repository = f"volumes/{name}/{name}"
    files = [f"{repository}/{kind}/{name}" for kind in ("data/00", "index", "snapshots")]
    lock, cluster = f"{repository}/locks/{name}", f"{CLUSTER_REPOSITORY}/{name}"
    config = f"{repository}/config"
    manager.require("list", f"{repository}/")
    with contextlib.ExitStack() as cleanup:
        for key in (cluster, config, lock, *files):
            (manager if key in (cluster, config) else worker).require("write", key)
            cleanup.callback(manager.require, "delete", key)
        manager.require("read", files[0])
        worker.require("read", config)
        worker.require("list", f"{repository}/index/")
        worker.require("delete", lock)
        warnings = [CAN_READ_OTHERS]
        if any(worker.is_allowed("delete", key) for key in (config, *files)):
            warnings.insert(0, CAN_DELETE)
        elif worker.is_allowed("write", files[0]):
            warnings.insert(0, CAN_OVERWRITE)
        if any(worker.is_allowed(action, cluster) for action in ("read", "write", "delete")):
            warnings.append(CAN_REACH_CLUSTER)
    return (*warnings, NO_TLS) if endpoint.url.startswith("s3:http:") else tuple(warnings)


def _probe_sftp(row: BackupDestination, endpoint: BackupEndpoint, name: str) -> tuple[str, ...]:
    root = urlsplit(endpoint.url).path[1:]
    parents = [root[: match.end()] for match in re.finditer("[^/]+", root)]
    path = f"{root}/{name}"
    # A leading "-" ignores the command's failure.
    script = (
        *(f"-mkdir {parent}" for parent in parents),
        *(f"put {_UPLOAD} {path}.tmp", f"rename {path}.tmp {path}", f"rm {path}"),
    )
    roles = {row.worker_credentials: "worker", row.manager_credentials: "manager"}
    for credentials, role in reversed(roles.items()):
        with open_sftp_command(_locate(endpoint, credentials), _UPLOAD) as (command, fds):
            result = subprocess.run(
                command,
                input="\n".join(script).encode(),
                env={},
                pass_fds=fds,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                timeout=REQUEST_DEADLINE_S,
                check=False,
            )
        if result.returncode:
            lines = result.stderr.decode(errors="replace").splitlines()
            causes = [line for line in lines if not line.startswith("Connection closed")] or lines
            raise failed_precondition(
                f"the {role} credentials cannot write and delete a file: "
                + printable("".join(causes[-1:]))[:ERROR_LIMIT]
            )
    return CAN_DELETE, CAN_READ_OTHERS, CAN_REACH_CLUSTER
