"""Runs the quick start on the site's front page. `make test SUITE=pages` runs all other pages."""

from __future__ import annotations

import os
from pathlib import Path

from tests.pages import text
from tests.pages.player import Player, Scene
from tests.pages.shell import Shell
from tests.support.local_cluster import ROOT, LocalCluster

PAGE = ROOT / "deploy/site/index.md"


def test_quick_start_works(cluster: LocalCluster, tmp_path: Path) -> None:
    worker = next(str(node["address"]) for node in cluster.nodes() if node["name"] == "w1")
    path = f"{ROOT}/.venv/bin:{os.environ['PATH']}"
    shell = Shell(environ={**cluster.environ, "PATH": path}, directory=str(tmp_path))
    # The shared cluster's example stack already uses port 8080.
    names = {"127.32.0.4:8080": f"{worker}:8079", "8080:8080": "8079:8080"}
    # The first stack file is an illustration that needs containers.
    player = Player(Scene(names=names), shell, lambda step: step.startswith(("apt-get", "file 1")))
    try:
        player.play(text.read(PAGE))
        assert not player.problems, "\n".join(player.problems)
    finally:
        cluster.skep("stack", "rm", "hello")
        shell.close()
