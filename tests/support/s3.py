"""Real S3 servers: rclone, which starts quickly, and SeaweedFS, which enforces access policies."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.support import conda
from tests.support.local_cluster import eventually
from tests.support.ports import find_free_ports

BUCKET = "backups"
START_S = 180.0


class Credentials(NamedTuple):
    """An S3 key pair."""

    access_key: str
    secret_key: str

    @property
    def environ(self) -> dict[str, str]:
        """The environment variables that restic reads."""
        return {"AWS_ACCESS_KEY_ID": self.access_key, "AWS_SECRET_ACCESS_KEY": self.secret_key}


class S3Server:
    """rclone's S3 server with one bucket. Managers and workers share one key pair.

    `prefix` is prepended to the server's command line, for example to enter a network namespace.
    """

    bucket = BUCKET
    manager = worker = Credentials("manager-access-key", "manager-secret-key")

    def __init__(self, root: Path, host: str = "127.0.0.1", prefix: Sequence[str] = ()) -> None:
        self.host = host
        self.port, *self._internal_ports = find_free_ports(8, "0.0.0.0")
        self.endpoint = f"http://{host}:{self.port}"
        self.directory = root / "data" / BUCKET
        """The bucket's contents. With rclone, each object is a file."""
        self.directory.mkdir(parents=True, exist_ok=True)
        self._root = root
        self._prefix = prefix
        self._process: subprocess.Popen[bytes] | None = None

    def url(self, path: str = "") -> str:
        """Return the location of a path in the bucket, in restic's syntax."""
        return f"s3:{self.endpoint}/{BUCKET}/{path}".rstrip("/")

    def start(self) -> None:
        """Start the server and wait until it listens. A restart keeps the port and the data."""
        with (self._root / "log").open("ab") as log:
            command = (*self._prefix, *self._prepare_command())
            self._process = subprocess.Popen(command, stdout=log, stderr=log, cwd=self._root)
        eventually(self._is_listening, START_S, "the S3 server")

    def stop(self) -> None:
        """Kill the server, if it is running."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def _is_listening(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, (self._root / "log").read_text()
        connect = ("bash", "-c", f": </dev/tcp/{self.host}/{self.port}")
        result = subprocess.run((*self._prefix, *connect), capture_output=True, check=False)
        return result.returncode == 0

    def _prepare_command(self) -> Sequence[str]:
        return (
            *(_find_rclone(), "serve", "s3", str(self.directory.parent), "--config="),
            f"--addr={self.host}:{self.port}",
            f"--auth-key={','.join(self.manager)}",
            # Tests corrupt and delete files directly.
            "--dir-cache-time=1s",
        )


class SeaweedServer(S3Server):
    """SeaweedFS with one bucket. Workers can read and write objects, but delete only locks."""

    worker = Credentials("worker-access-key", "worker-secret-key")

    def start(self) -> None:
        """Start the server and create the bucket."""
        super().start()
        self._run_shell(f"s3.bucket.create -name {BUCKET}")
        self.set_worker_policy(
            {
                "": ["s3:ListBucket", "s3:GetBucketLocation"],
                "/*": ["s3:ListBucket", "s3:GetObject", "s3:PutObject"],
                "/*/locks/*": ["s3:DeleteObject"],
            }
        )
        # Users in a configuration file do not see policies that are added at run time.
        for keys, grant in ((self.manager, "-actions=Admin"), (self.worker, "-policies=worker")):
            user = "-user={0} -access_key={0} -secret_key={1}".format(*keys)
            self._run_shell(f"s3.configure {user} {grant} -apply")

    def _run_shell(self, line: str) -> None:
        command = (
            _find_weed(),
            "shell",
            "-master={}:{}.{}".format(self.host, *self._internal_ports),
        )
        subprocess.run(
            (*self._prefix, *command),
            input=f"{line}\n".encode(),
            capture_output=True,
            timeout=START_S,
            check=True,
        )

    def _prepare_command(self) -> Sequence[str]:
        servers = ("master", "volume", "filer")
        flags = [f"{server}.{port}" for server in servers for port in ("port", "port.grpc")]
        ports = zip((*flags, "s3.port.grpc"), self._internal_ports, strict=True)
        return (
            *(_find_weed(), "-logtostderr", "server", f"-dir={self.directory}", f"-ip={self.host}"),
            *("-s3", f"-s3.port={self.port}", "-s3.port.iceberg=0"),
            *("-volume.max=100", "-master.volumeSizeLimitMB=1024", "-master.raftHashicorp"),
            *("-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"),
            *(f"-{flag}={port}" for flag, port in ports),
        )

    def set_worker_policy(self, allowed: Mapping[str, Sequence[str]]) -> None:
        """Set the actions that workers may perform, by pattern of object names."""
        statements = [
            {"Effect": "Allow", "Action": actions, "Resource": [f"arn:aws:s3:::{BUCKET}{pattern}"]}
            for pattern, actions in allowed.items()
        ]
        path = self._root / "policy.json"
        path.write_text(json.dumps({"Version": "2012-10-17", "Statement": statements}))
        self._run_shell(f"s3.policy -put -name worker -file {path}")


@contextlib.contextmanager
def s3_server(
    root: Path, host: str = "127.0.0.1", prefix: Sequence[str] = (), *, policies: bool = False
) -> Iterator[S3Server]:
    """Run rclone, or SeaweedFS if `policies` is set, with its data and log in `root`."""
    server = (SeaweedServer if policies else S3Server)(root, host, prefix)
    try:
        server.start()
        yield server
    finally:
        server.stop()


def _find_rclone() -> str:
    # Debian 12's rclone predates `serve s3`.
    if path := shutil.which("rclone"):
        usage = subprocess.run((path, "serve", "s3", "--help"), capture_output=True, check=False)
        if b"--auth-key" in usage.stdout:
            return path
    return str(conda.install("rclone", "1.73") / "bin/rclone")


def _find_weed() -> str:
    return shutil.which("weed") or str(conda.install("seaweedfs", "4.18", "weed") / "bin/weed")
