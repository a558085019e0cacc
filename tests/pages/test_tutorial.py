"""Runs the whole tutorial on three machines: Gitea with PostgreSQL, and certificates from Pebble
instead of Let's Encrypt.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.pages import text
from tests.pages.player import Player, Scene
from tests.pages.shell import KeyInput, Shell
from tests.support.local_cluster import ROOT, eventually
from tests.support.pebble import IS_INSTALLED, SKIP_REASON, pebble
from tests.support.testmachines import ADDRESSES, HOST_ADDRESS, PAGES_DIR, PROGRAM, clean, inside

SERVERS = ("m1", "m2", "m3")
NAME = "git.example.org"
USER = ("anna", "correct-horse-battery")
# A machine may be slowed down by the other machines' containers.
RESPONSE_TIMEOUT_S = 120.0
LOST_S = 180.0


def scene(directory: str) -> Scene:
    """Return the tutorial's scene, given the CA's ACME directory URL."""
    return Scene(
        names={
            "server2 server3": "m2 m3",
            "192.0.2.10": ADDRESSES["m1"],
            "letsencrypt": f"{directory} --ca-file authority.pem",
        },
        before={
            "skep stack rollback git": """
                sed -i s,gitea:1.25,gitea:1.26, compose.yaml
                skep deploy
            """
        },
        inputs={"skep stack rollback git": (KeyInput("?", "y\n"),)},
        elsewhere={"apt-get install *": SERVERS, "skep join *": SERVERS[1:]},
    )


class Site:
    """An HTTPS client for the deployed application."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def request(self, server: str, path: str, *options: str) -> str:
        """Return the response body, or "" if the request or certificate validation fails."""
        at = f"{NAME}:443:{ADDRESSES[server]}"
        curl = ("curl", "-sf", "--max-time", "10", "--cacert", self._root, "--resolve", at)
        result = subprocess.run(
            (*curl, *options, f"https://{NAME}{path}"), capture_output=True, text=True, check=False
        )
        return result.stdout

    def wait_until_serving(self, *servers: str) -> None:
        """Wait until all of these servers respond."""
        for server in servers:
            eventually(lambda: self.request(server, "/api/healthz"), RESPONSE_TIMEOUT_S, server)  # noqa: B023

    def repositories(self) -> list[str]:
        """Return the names of the public repositories."""
        response = json.loads(self.request("m1", "/api/v1/repos/search") or "{}")
        return [repository["full_name"] for repository in response.get("data", ())]


@pytest.fixture
def shells() -> Iterator[dict[str, Shell]]:
    clean(*SERVERS)
    by_machine = {name: Shell((PROGRAM, "in", name), directory=PAGES_DIR) for name in SERVERS}
    yield by_machine
    for shell in by_machine.values():
        shell.close()
    clean(*SERVERS)


@pytest.mark.skipif(not IS_INSTALLED, reason=SKIP_REASON)
@pytest.mark.usefixtures("machines")
def test_tutorial(shells: dict[str, Shell], tmp_path: Path) -> None:
    with pebble(tmp_path, ADDRESSES["m1"], host=HOST_ADDRESS) as authority:
        root = tmp_path / "root.pem"
        root.write_text(authority.root)
        shells["m1"].write("authority.pem", authority.own_root.read_text())
        site = Site(root)
        player = Player(
            scene(authority.directory), shells["m1"], lambda command: False, shells.__getitem__
        )
        for part in parts(text.read(ROOT / "docs/tutorial.md")):
            player.play(part)
            assert not player.problems, "\n".join(player.problems)
            if "skep deploy" in map(command_of, part):
                site.wait_until_serving(*SERVERS)
                sign_up(site)
        assert site.repositories() == ["anna/notes"]
        lose_a_server(site)


def parts(steps: list[text.Step]) -> Iterator[list[text.Step]]:
    """Yield the steps up to and including the first deploy, then the remaining steps."""
    at = 1 + [command_of(step) for step in steps].index("skep deploy")
    yield steps[:at]
    yield steps[at:]


def command_of(step: text.Step) -> str:
    """Return the text of a command, or "" for other steps."""
    return step.text if isinstance(step, text.Command) else ""


def sign_up(site: Site) -> None:
    """Create a user and a repository, which must survive the rest of the tutorial."""
    name, password = USER
    task = inside("m1", "skep", "service", "ps", "git_web", "-q").split()[0]
    command = ("gitea", "admin", "user", "create", "--config", "/data/gitea/conf/app.ini")
    words = ("--username", name, "--password", password, "--email", f"{name}@example.org")
    inside(
        "m1", "skep", "exec", "-u", "git", task, *command, *words, "--must-change-password=false"
    )
    login, body = f"{name}:{password}", json.dumps({"name": "notes"})
    sent = ("-u", login, "-H", "Content-Type: application/json", "-d", body)
    assert '"notes"' in site.request("m2", "/api/v1/user/repos", *sent)
    assert site.repositories() == ["anna/notes"]


def lose_a_server(site: Site) -> None:
    """Power off a server that holds no application data, and check that the others respond."""
    rows = json.loads(inside("m1", "skep", "ps", "--format", "json"))
    used = {row["node"] for row in rows if row["service"].startswith("git_")}
    lost = next(name for name in reversed(SERVERS) if name not in used)
    subprocess.run((PROGRAM, "off", lost), check=True, timeout=LOST_S)
    try:
        site.wait_until_serving(*(name for name in SERVERS if name != lost))
        assert site.repositories() == ["anna/notes"]
    finally:
        subprocess.run((PROGRAM, "on", lost), check=True, timeout=LOST_S)
