"""A real Gitea server with HTTPS and SSH, and repositories to push to.

with gitea(tmp_path) as server:
    repository = server.create_repository("shop")
    commit = repository.commit({"compose.yaml": text})
    spec = GitSpec(url=repository.https_url, ca_certificate=server.ca_certificate)
    credentials = GitCredentials(password=server.create_token().secret)
"""

from __future__ import annotations

import base64
import contextlib
import getpass
import itertools
import json
import os
import signal
import ssl
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519

from skep.runtime.routes import find_source_address
from tests.support import conda
from tests.support.local_cluster import eventually
from tests.support.pebble import write_identity
from tests.support.ports import find_free_ports
from tests.support.suspended import suspend

ADMIN, PASSWORD = "ada", "correct-horse-battery"
"""The user that owns repositories by default, and the password of every user."""
START_S = 180.0

_CONFIG = """\
RUN_USER = {user}
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
WORK_PATH = {root}
[server]
PROTOCOL = https
HTTP_ADDR = {host}
HTTP_PORT = {https_port}
ROOT_URL = https://{host}:{https_port}/
LOCAL_ROOT_URL = https://{host}:{https_port}/
CERT_FILE = {certificate}
KEY_FILE = {key}
START_SSH_SERVER = true
BUILTIN_SSH_SERVER_USER = git
SSH_LISTEN_HOST = {host}
SSH_LISTEN_PORT = {ssh_port}
SSH_SERVER_HOST_KEYS = {root}/host-key
[database]
DB_TYPE = sqlite3
SQLITE_JOURNAL_MODE = WAL
[security]
INSTALL_LOCK = true
PASSWORD_HASH_ALGO = pbkdf2_v1
[webhook]
ALLOWED_HOST_LIST = *
SKIP_TLS_VERIFY = true
[actions]
ENABLED = false
[indexer]
ISSUE_INDEXER_TYPE = db
[queue]
TYPE = channel
[log]
LEVEL = Warn
"""


class Credential(NamedTuple):
    """An access token or the private half of a deploy key, and the API path that revokes it."""

    secret: str
    path: str
    user: str = ADMIN


def find_machine_address() -> str:
    """Return an address for a server that deployers follow, who may not connect to loopback."""
    return find_source_address("198.51.100.1")


def generate_ssh_key() -> tuple[str, str]:
    """Return a new private and public key in OpenSSH format."""
    key, encoding = ed25519.Ed25519PrivateKey.generate(), serialization.Encoding
    private = key.private_bytes(
        encoding.PEM, serialization.PrivateFormat.OpenSSH, serialization.NoEncryption()
    )
    public = key.public_key().public_bytes(encoding.OpenSSH, serialization.PublicFormat.OpenSSH)
    return private.decode(), public.decode()


def install_gitea() -> Path:
    """Return the directory of Gitea's executable. The first call needs the host's network."""
    return conda.install("gitea", "1.25") / "bin"


class Gitea:
    """A Gitea server with its data and log in `root`."""

    def __init__(self, root: Path, host: str) -> None:
        root.mkdir(parents=True, exist_ok=True)
        self.root, self.host = root, host
        self.https_port, self.ssh_port = find_free_ports(2, host)
        self.url = f"https://{host}:{self.https_port}"
        self.ca_file, key = write_identity(root, host, "gitea")
        self.ca_certificate = self.ca_file.read_text()
        self.host_key = self.replace_host_key()
        self._tls = ssl.create_default_context(cafile=self.ca_file)
        self._bin = install_gitea()
        self.environ = {"PATH": f"{self._bin}:{os.defpath}", "HOME": str(root)}
        """The environment for Gitea and git."""
        self._numbers = itertools.count(1)
        self._process: subprocess.Popen[bytes] | None = None
        values = {"user": getpass.getuser(), "certificate": self.ca_file, "key": key}
        (root / "app.ini").write_text(_CONFIG.format(**vars(self), **values))
        self._command = (str(self._bin / "gitea"), "--config", str(root / "app.ini"))

    def start(self) -> None:
        """Start the server and wait until it responds. A restart keeps the ports and the data."""
        with (self.root / "gitea.log").open("ab") as log:
            self._process = subprocess.Popen(
                (*self._command, "web"), env=self.environ, cwd=self.root, stdout=log, stderr=log
            )
        eventually(self._is_ready, START_S, "Gitea")

    def stop(self) -> None:
        """Kill the server, if it is running."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Suspend the server, so that connections are established but get no response."""
        assert self._process is not None
        suspend(self._process.pid)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def _is_ready(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, (self.root / "gitea.log").read_text()
        try:
            urllib.request.urlopen(f"{self.url}/api/healthz", context=self._tls).close()
        except urllib.error.HTTPError as error:
            error.close()
            return False
        except OSError:
            return False
        return True

    def replace_host_key(self) -> str:
        """Generate the SSH host key for the next start, and return its public half."""
        private, self.host_key = generate_ssh_key()
        (self.root / "host-key").write_text(private)
        return self.host_key

    def call(self, method: str, path: str, body: object = None, user: str = ADMIN) -> Any:
        """Call the API below /api/v1, and return the decoded response."""
        login = base64.b64encode(f"{user}:{PASSWORD}".encode()).decode()
        request = urllib.request.Request(
            f"{self.url}/api/v1{path}",
            None if body is None else json.dumps(body).encode(),
            {"Authorization": f"Basic {login}", "Content-Type": "application/json"},
            method=method,
        )
        with urllib.request.urlopen(request, context=self._tls) as response:
            return json.loads(response.read() or "null")

    def create_user(self, name: str) -> None:
        """Create a user with `PASSWORD`. Only `ADMIN` is an administrator."""
        command = (
            *(*self._command, "admin", "user", "create", f"--username={name}"),
            *(f"--password={PASSWORD}", f"--email={name}@example.com"),
            *("--must-change-password=false", f"--admin={name == ADMIN}"),
        )
        subprocess.run(command, env=self.environ, capture_output=True, check=True)

    def create_token(self, user: str = ADMIN) -> Credential:
        """Create an access token that can read the user's repositories."""
        body = {"name": f"token-{next(self._numbers)}", "scopes": ["read:repository"]}
        token = self.call("POST", f"/users/{user}/tokens", body, user)
        return Credential(token["sha1"], f"/users/{user}/tokens/{token['id']}", user)

    def revoke(self, credential: Credential) -> None:
        """Delete an access token or a deploy key."""
        self.call("DELETE", credential.path, user=credential.user)

    def create_repository(
        self, name: str, *, private: bool = True, owner: str = ADMIN, object_format: str = "sha1"
    ) -> Repository:
        """Create an empty repository with the default branch "main"."""
        body = {"name": name, "private": private, "default_branch": "main"}
        self.call("POST", "/user/repos", body | {"object_format_name": object_format}, owner)
        return Repository(self, f"{owner}/{name}", object_format)


class Repository:
    """A repository on the server, and a clone in `directory` that pushes to it."""

    def __init__(self, server: Gitea, name: str, object_format: str) -> None:
        self.name = name
        self.https_url = f"{server.url}/{name}.git"
        self.ssh_url = f"ssh://git@{server.host}:{server.ssh_port}/{name}.git"
        self.directory = server.root / "clones" / name
        self._server = server
        self.directory.mkdir(parents=True)
        self.git("init", "--initial-branch=main", f"--object-format={object_format}")
        self.git("remote", "add", "origin", self.https_url.replace("//", f"//{ADMIN}:{PASSWORD}@"))

    def git(self, *arguments: str) -> str:
        """Run git in the clone, and return its output."""
        settings = ("user.name=Ada", "user.email=ada@example.com")
        result = subprocess.run(
            ("git", *(word for setting in settings for word in ("-c", setting)), *arguments),
            env={**self._server.environ, "GIT_SSL_CAINFO": str(self._server.ca_file)},
            cwd=self.directory,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def commit(
        self,
        files: Mapping[str, str | bytes | None],
        message: str = "Update the stack",
        *,
        branch: str = "main",
        amend: bool = False,
    ) -> str:
        """Write files, or delete those that are None, push the commit, and return its ID.

        With `amend`, it replaces the last commit, which takes a force push.
        """
        for name, content in files.items():
            path = self.directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if content is None:
                path.unlink()
            else:
                path.write_bytes(content.encode() if isinstance(content, str) else content)
        self.git("add", "--all")
        self.git("commit", "--allow-empty", f"--message={message}", *["--amend"] * amend)
        return self.force_push("HEAD", branch)

    def force_push(self, commit: str, branch: str = "main") -> str:
        """Move a branch and the clone to any commit, such as an earlier one, and return its ID."""
        self.git("reset", "--hard", commit)
        self.git("push", "--force", "origin", f"HEAD:refs/heads/{branch}")
        return self.git("rev-parse", "HEAD")

    def tag(self, name: str, commit: str = "HEAD", *, annotated: bool = False) -> None:
        """Create or move a tag, and push it."""
        self.git("tag", "--force", *[f"--message={name}"] * annotated, name, commit)
        self.git("push", "--force", "origin", f"refs/tags/{name}")

    def delete_reference(self, reference: str) -> None:
        """Delete a tag, or a branch other than the default, by its full name."""
        self.git("push", "origin", f":{reference}")

    def add_deploy_key(self, public_key: str = "") -> Credential:
        """Let an SSH key read the repository. Without one, a new key is generated."""
        private_key, public_key = ("", public_key) if public_key else generate_ssh_key()
        body = {"title": public_key[-40:], "key": public_key, "read_only": True}
        key = self._server.call("POST", f"/repos/{self.name}/keys", body)
        return Credential(private_key, f"/repos/{self.name}/keys/{key['id']}")

    def add_webhook(self, url: str, secret: str) -> None:
        """Send signed push events to a URL, without verifying its certificate."""
        config = {"url": url, "content_type": "json", "secret": secret}
        body = {"type": "gitea", "active": True, "events": ["push"], "config": config}
        self._server.call("POST", f"/repos/{self.name}/hooks", body)


@contextlib.contextmanager
def gitea(root: Path, host: str = "127.0.0.1") -> Iterator[Gitea]:
    """Run Gitea with the user `ADMIN`. Raises `Unavailable` if it cannot be downloaded."""
    server = Gitea(root, host)
    try:
        server.start()
        server.create_user(ADMIN)
        yield server
    finally:
        server.stop()
