"""A client for the Gitea site that the tutorial deploys."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

from tests.support.local_cluster import eventually
from tests.support.testmachines import ADDRESSES, BARE_ADDRESSES

NAME = "git.example.org"
# A machine may be slowed down by the other machines' containers.
RESPONSE_TIMEOUT_S = 120.0


class Site:
    """An HTTPS client for the deployed application."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def request(self, server: str, path: str, *options: str) -> str:
        """Return the response body, or "" if the request or certificate validation fails."""
        at = f"{NAME}:443:{(ADDRESSES | BARE_ADDRESSES)[server]}"
        curl = ("curl", "-sSf", "--max-time", "10", "--cacert", str(self._root), "--resolve", at)
        command = (*curl, *options, f"https://{NAME}{path}")
        # Errors go to the test's report.
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout

    def wait_until_serving(self, *servers: str) -> None:
        """Wait until all of these servers respond."""
        for server in servers:
            eventually(lambda: self.request(server, "/api/healthz"), RESPONSE_TIMEOUT_S, server)  # noqa: B023

    def repositories(self, server: str) -> list[str]:
        """Return the names of the public repositories."""
        response = json.loads(self.request(server, "/api/v1/repos/search") or "{}")
        return [repository["full_name"] for repository in response.get("data", ())]
