"""The site search finds the right page or section for questions in a new user's words."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.browser.webdriver import Browser, browser

SITE = Path(__file__).parents[2] / "build/site"
TOP_RESULTS = 3
# Written by an engineer who knew Docker Compose, but had not read Skep's documentation.
QUESTIONS = {
    "how do I install skep on a fresh ubuntu server": "install-and-upgrade",
    "add a second machine to the cluster": "install-and-upgrade",
    "which ports need to be open in the firewall between servers": "firewalls#ports",
    "can I use my existing docker-compose.yml or do I have to change it": "migrate-from-compose",
    "migrate from docker swarm": "migrate-from-swarm",
    "deploy from a private registry with login": "building-images",
    "update to a new image version without downtime": "updates-and-rollbacks",
    "new version is broken, how do I go back to the previous one": "updates-and-rollbacks",
    "automatic https certificate for my domain": "ingress",
    "container can't reach another container by name": "networks",
    "where is my database data kept if the container moves to another server": "data-safety",
    "how to pass passwords to a container without putting them in the compose file": "secrets",
    "change nginx config file without rebuilding the image": "secrets",
    "run a service only on certain machines": "placement",
    "limit memory and cpu": "stack-files",
    "give a coworker read-only access": "users-and-roles",
    "backup and restore the whole cluster": "managers",
    "service keeps restarting, how to see the logs": "service-logs",
    "what happens when a server dies in the middle of the night": "architecture",
    "prometheus grafana monitoring and alerts": "metrics",
    # Operators' questions, which must find a particular section.
    "what are the minimum specs for a node": "requirements#hardware",
    "where do I point my A record": "dns#which-ip-address",
    "where does skep write its log files": "daemon-logs#where-to-find",
    "how to get rid of skep completely": "uninstall#remove-a-server",
    "how do I safely reboot a server for kernel updates": "maintenance#reboot-nodes",
    "one of my three managers died, what now": "managers#replace-a-manager",
    "how can I be told when something breaks": "notifications#send-alerts",
    "the provider changed the IP of my server": "install-and-upgrade#change-a-node",
    "my worker is at home behind a router, can it join": "mesh#",
    "can I use tailscale between nodes": "mesh#use-your-own-vpn",
    "does ufw block published ports": "firewalls#published-ports",
    "half of my requests time out": "request-path#find-the-cause",
    "rasberry support": "requirements#arm",
}
LIST_RESULTS_SCRIPT = """return [...document.querySelectorAll("#search-results li > a")]
    .map((link) => link.getAttribute("href").split("/").pop().replace(".html", ""))"""


@pytest.fixture(scope="module")
def window() -> Iterator[Browser]:
    with browser() as instance:
        yield instance


@pytest.mark.parametrize("question", QUESTIONS)
def test_answer_is_in_top_results(window: Browser, question: str) -> None:
    window.open(f"{SITE.as_uri()}/search.html?q={quote(question)}")
    window.sees("Results for", within=".search-summary")
    results = window.run(LIST_RESULTS_SCRIPT)[:TOP_RESULTS]
    assert any(result.startswith(QUESTIONS[question]) for result in results), results
