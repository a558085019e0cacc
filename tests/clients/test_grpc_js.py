"""A Node.js client can perform every admin operation using only the files in proto/."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.clients.programs import install_node_packages
from tests.foreign import scenario
from tests.support.local_cluster import ROOT, local_cluster
from tests.support.suite import Unavailable

CLIENT = ROOT / "tests" / "foreign" / "client.js"
TIMEOUT_S = 300.0


def test_node_js_client(tmp_path: Path) -> None:
    try:
        packages = install_node_packages("@grpc/grpc-js@1.14.7", "@grpc/proto-loader@0.8.1")
    except Unavailable as error:
        pytest.skip(str(error))
    files, scenario_file = tmp_path / "files", tmp_path / "scenario"
    files.mkdir()

    def run(*words: str) -> str:
        result = subprocess.run(
            ("node", *words),
            env={**os.environ, "NODE_PATH": str(packages / "node_modules")},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert result.returncode == 0, result.stderr
        return result.stdout

    with local_cluster(
        tmp_path / "home", "--managers", "2", "--workers", "1", stack=None
    ) as cluster:
        program = scenario.example('const fs = require("fs");', cluster)
        assert run("--eval", program).startswith("guide ")
        scenario.write_scenario(scenario_file, cluster, files)
        run(str(CLIENT), str(scenario_file), str(ROOT / "proto"))
    assert (files / "greeting").read_text() == "hello"
