"""A cluster with three managers and containers, and the servers that its stacks are deployed from.

Each node has its own network namespace, so the servers listen on this machine's address.
"""

from __future__ import annotations

import contextlib
import hmac
import itertools
import json
import os
import re
import signal
import ssl
import subprocess
import sys
import tarfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from skep.client import ClientError
from skep.domain.address import WEB_UI_PORT
from skep.domain.rows.git import AttemptState, GitAttempt, GitSource
from tests.gitops.leaks import find_leaks
from tests.support import conda
from tests.support.distribution import distribution
from tests.support.dockerd import dockerd
from tests.support.gitea import Credential, Gitea, find_machine_address, gitea
from tests.support.images import make_image
from tests.support.local_cluster import ROOT, LocalCluster, eventually, get
from tests.support.receivers import http_receiver

WITHIN_S = 150.0
CANARY = "canary/7f3a+9c=d41e"
"""The start of every password."""
_SKEP = (sys.executable, "-m", "skep.cli.main")
_AGE_IDENTITY = re.compile(r"AGE-SECRET-KEY-1[0-9A-Z]{58}")
# A task of the release "bad" never becomes healthy, and its health check prints the password. One
# of the release "held" becomes healthy once /tmp/ready exists.
_COMPOSE = """\
x-release-watch: 0s
services:
  web:
    image: {image}
    command: [sh, -c, 'echo $$RELEASE $$(cat /version) >/tmp/index.html; busybox httpd -fh /tmp']
    environment:
      RELEASE: "{release}"
      PASSWORD: ${{PASSWORD}}
      DATABASE_URL: postgres://app:${{PASSWORD}}@db/app
    ports: ["{port}:80"]
    stop_signal: SIGKILL
    healthcheck:
      test: >-
        echo cannot connect to $$DATABASE_URL; wget -qO /dev/null 127.0.0.1 &&
        case $$RELEASE in bad) false;; held) test -e /tmp/ready;; esac
      interval: 1s
      timeout: 20s
      retries: {retries}
    deploy:
      update_config: {{order: start-first, monitor: 1s, failure_action: {failure_action}}}
"""


class Site:
    """Runs everything until `stack` is closed, and records what Skep shows and writes."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path) -> None:
        self.directory, self.host, self._stack = directory, find_machine_address(), stack
        self.ports = itertools.count(8100)
        self.gitea = stack.enter_context(gitea(directory / "gitea", self.host))
        self.registry = stack.enter_context(distribution(directory, self.host))
        self.receiver = stack.enter_context(http_receiver(self.host))
        self.engine = stack.enter_context(dockerd())
        config = json.loads(self.engine.config.read_text())
        config["insecure-registries"].append(self.registry.server)
        self.engine.config.write_text(json.dumps(config))
        os.kill(self.engine.pid, signal.SIGHUP)
        eventually(lambda: self.registry.server in str(self.engine.get("/info")), WITHIN_S)
        age_keygen = conda.install("age", "1.3") / "bin/age-keygen"
        self.key = subprocess.run(age_keygen, capture_output=True, text=True, check=True).stdout
        self.secrets = {CANARY, *_AGE_IDENTITY.findall(self.key)}
        self._output: list[str] = []
        self.start_cluster("first", "local", "up")
        self.skep("notify", "add", f"http://{self.receiver.address}/")

    def start_cluster(self, name: str, *command: str) -> None:
        """Create or restore a cluster, and record its events."""
        self.cluster = LocalCluster(self.directory / name)
        self._stack.callback(self.cluster.down)
        flags = ("--managers=3", "--workers=1", "--plane=kernel", "--engine=docker")
        self.skep(*command, *flags, f"--docker-host={self.engine.url}", f"--timeout={WITHIN_S:g}s")
        for style in ("table", "objects"):
            with (self.directory / f"events-{style}").open("ab") as file:
                words = (*_SKEP, "events", f"--format={style}")
                environ = self.cluster.environ | {"PYTHONUNBUFFERED": "1"}
                process = subprocess.Popen(words, env=environ, cwd=ROOT, stdout=file, stderr=file)
            self._stack.callback(process.wait)
            self._stack.callback(process.kill)

    def skep(self, *words: str, fails: bool = False, stdin: str = "") -> str:
        """Run a command, check whether it fails, and return all its output."""
        if stdin:
            options: dict[str, Any] = {"env": self.cluster.environ, "cwd": ROOT, "input": stdin}
            result = subprocess.run((*_SKEP, *words), capture_output=True, text=True, **options)
        else:
            result = self.cluster.run(*words, within_s=2 * WITHIN_S)
        self._output.append(output := result.stdout + result.stderr)
        assert bool(result.returncode) == fails, f"skep {' '.join(words[:3])}: {output}"
        return str(output)

    def sops(self, directory: Path, *words: str) -> None:
        """Run sops with the user's own key."""
        program = conda.install("go-sops", "3.13", "sops") / "bin/sops"
        subprocess.run((program, *words), cwd=directory, env={"SOPS_AGE_KEY": self.key}, check=True)

    def get_address(self, node: str) -> str:
        """Return the IP address of a node."""
        (row,) = (row for row in self.cluster.nodes() if row["name"] == node)
        return str(row["address"]).partition(":")[0]

    def wait_for_message(self, text: str, within_s: float = WITHIN_S) -> str:
        """Return the first notification that contains a text."""
        messages = self.receiver.messages
        found = eventually(lambda: [m for m in messages if text in m["text"]], within_s, text)
        return str(found[0]["text"])

    def export(self) -> Path:
        """Save the database, and add the private keys of its stacks to the secrets."""
        file = self.directory / "backup"
        self.skep("cluster", "export", "--unencrypted", "--overwrite", str(file))
        identities = _AGE_IDENTITY.findall(file.read_text(errors="replace"))
        assert identities
        self.secrets.update(identities)
        return file

    def collect(self, stack: str) -> dict[str, bytes]:
        """Inspect a stack in every way, and return all that Skep has shown or logged so far."""
        web, bundle = f"{stack}_web", self.directory / "bundle.tar.gz"
        for line in (
            *("stack ls --no-trunc", "stack ls --format json", f"why service/{web}"),
            *(f"history -p {stack}", f"history -p {stack} --format json", "secret ls"),
            *(f"service inspect {web}", f"service ps {web} --no-trunc --format json"),
            *(f"logs service/{web}", "notify ls --tail 100", f"support-bundle --output {bundle}"),
        ):
            self.skep(*line.split())
        with tarfile.open(bundle) as archive:
            members = b"".join(
                file.read() for file in filter(None, map(archive.extractfile, archive))
            )
        bundle.unlink()
        paths = ("services", "tasks", "secrets", "configs")
        return {
            "commands": "".join(self._output).encode(),
            "logs": b"".join(map(Path.read_bytes, self.directory.glob("*/default/logs/*"))),
            "events": b"".join(map(Path.read_bytes, self.directory.glob("events-*"))),
            "audit log": self.cluster.skep("audit", "--format=json").encode(),
            "Docker API": b"".join(map(self._call_docker_api, paths)),
            "support bundle": members,
            "notifications": json.dumps(self.receiver.messages).encode(),
        }

    def check_hidden(self, stack: str) -> None:
        """Check that no secret has appeared, although the same search finds the stack's name."""
        self.export()
        sources = self.collect(stack)
        assert find_leaks(sources, self.secrets) == {}
        assert {*find_leaks(sources, [stack]), "notifications"} == {*sources}

    def _call_docker_api(self, path: str) -> bytes:
        identity, context = Path(self.cluster.identity), _create_tls_context()
        context.load_cert_chain(identity / "cert.pem", identity / "key.pem")
        return _send(f"https://{self.get_address(self.cluster.leader())}:7416/{path}", context)


class App:
    """A stack with a private repository, an image and a published port of its own."""

    def __init__(self, site: Site, name: str, server: Gitea | None = None) -> None:
        self.site, self.name, self.server = site, name, server or site.gitea
        self.repository = self.server.create_repository(name)
        self.port, self.webhook_secret = next(site.ports), ""
        self.token = self.create_token()
        self.push_image("1", "a")
        recipients = [*re.findall(r"age1\w+", site.key), site.skep("stack", "recipient", name)]
        self.encrypt(f"{CANARY}-1", ",".join(recipients).strip())
        self.first_commit = self.push("1")

    def create_token(self) -> Credential:
        """Create an access token that must not leak."""
        token = self.server.create_token()
        self.site.secrets.add(token.secret)
        return token

    def push_image(self, tag: str, version: str) -> None:
        """Push an image whose tasks respond with their release and `version`."""
        image = make_image({"version": version.encode()})
        self.site.registry.push_index(self.name, tag, {"linux/amd64": image})

    def encrypt(self, password: str, recipients: str) -> None:
        """Replace `.env` in the clone."""
        (self.repository.directory / ".env").write_text(f"PASSWORD={password}\n")
        self.site.sops(self.repository.directory, "encrypt", f"--age={recipients}", "-i", ".env")

    def rotate(self, password: str) -> None:
        """Change the password in the clone."""
        self.site.sops(self.repository.directory, "set", ".env", '["PASSWORD"]', f'"{password}"')

    def render(self, release: str, tag: str = "1", failure_action: str = "rollback") -> str:
        """Return the stack file of a release."""
        image = f"{self.site.registry.server}/{self.name}:{tag}"
        settings = {"retries": 2 if release == "bad" else 1000, "failure_action": failure_action}
        return _COMPOSE.format(image=image, release=release, port=self.port, **settings)

    def push(self, release: str, **settings: str) -> str:
        """Commit a release along with any changes in the clone, and return the commit."""
        files = {"compose.yaml": self.render(release, **settings)}
        return self.repository.commit(files, f"Release {release}")

    def follow(self, *flags: str, has_webhook: bool = True) -> None:
        """Follow the repository, by default over HTTPS, and wait for the first release."""
        https = (self.repository.https_url, f"--ca-file={self.server.ca_file}", "--password-stdin")
        words = ("stack", "follow", self.name, "--yes", *(flags or https))
        output = self.site.skep(*words, stdin=self.token.secret)
        url, self.webhook_secret = re.findall(r"webhook(?: secret)?: (\S+)", output)
        if has_webhook:
            self.repository.add_webhook(url, self.webhook_secret)
        self.wait_for_response("1 a")

    def send_webhook(self, manager: str = "m1") -> None:
        """Send a webhook to a manager, as Gitea does."""
        url = f"https://{self.site.get_address(manager)}:{WEB_UI_PORT}/hooks/git/{self.name}"
        signature = hmac.new(self.webhook_secret.encode(), b"{}", "sha256").hexdigest()
        request = urllib.request.Request(url, b"{}", {"X-Hub-Signature-256": f"sha256={signature}"})
        _send(request, _create_tls_context())

    @property
    def source(self) -> GitSource:
        """The state of following."""
        return self.site.cluster.sdk.git.get(self.name)

    def describe(self) -> str:
        """Return the stack's row in `skep stack ls`."""
        rows = json.loads(self.site.skep("stack", "ls", "--format=json"))
        return json.dumps([row for row in rows if row["name"] == self.name])

    def wait_for_attempt(self, commit: str, state: AttemptState) -> GitAttempt:
        """Wait until the leader has tried a commit with this result."""

        def find() -> list[GitAttempt]:
            with contextlib.suppress(ClientError):
                if (last := self.source.attempt) and (last.commit, last.state) == (commit, state):
                    return [last]
            return []

        return eventually(find, WITHIN_S, f"{commit} is {state.value}")[0]

    def wait_for_release(self, commit: str, response: str) -> None:
        """Wait until a commit's release has completed, and its only container responds."""
        revision = self.wait_for_attempt(commit, AttemptState.DEPLOYED).revision
        stacks = self.site.cluster.sdk.stacks
        eventually(lambda: stacks.get(self.name).complete_revision == revision, WITHIN_S, commit)
        self.wait_for_response(response)

    def wait_for_response(self, response: str) -> None:
        """Wait until there is one container, and the published port has this response."""
        address = self.site.get_address("w1")

        def is_served() -> bool:
            with contextlib.suppress(OSError):
                is_alone = len(self.list_containers()) == 1
                return is_alone and get(address, self.port)[1].strip() == response
            return False

        eventually(is_served, WITHIN_S, f"{self.name} responds with {response!r}")

    def list_containers(self) -> list[str]:
        """Return the IDs of the running containers, according to the engine."""
        items = (item for item in self.site.engine.containers() if item["State"] == "running")
        return [item["Id"] for item in items if item["Names"][0].startswith(f"/{self.name}_web.")]

    def read_password(self) -> str:
        """Return the password that the task's process has, both on its own and inside the URL."""
        (container,) = self.list_containers()
        pid = self.site.engine.inspect(container)["State"]["Pid"]
        lines = Path(f"/proc/{pid}/environ").read_text().split("\0")
        variables = dict(line.partition("=")[::2] for line in lines)
        assert variables["DATABASE_URL"] == f"postgres://app:{variables['PASSWORD']}@db/app"
        return variables["PASSWORD"]

    def list_deployed(self) -> list[str]:
        """Return the commit of each revision that is not a rollback, oldest first."""
        history = sorted(self.site.cluster.sdk.stacks.history(self.name), key=lambda r: r.number)
        return [revision.git_commit for revision in history if not revision.restores]


def _create_tls_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def _send(request: str | urllib.request.Request, context: ssl.SSLContext) -> bytes:
    handlers = (urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    with urllib.request.build_opener(*handlers).open(request, timeout=WITHIN_S) as response:
        return bytes(response.read())


@contextlib.contextmanager
def create_site(directory: Path) -> Iterator[Site]:
    """Run a site for the duration of the context."""
    with contextlib.ExitStack() as stack:
        yield Site(stack, directory)
