"""Tests for `x-` keys that are misspelled or misplaced, or that belong to other tools."""

from __future__ import annotations

import pytest

from tests.unit.stackfile.files import container, load, load_errors, service


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("deploy: {x-on-disconnect: keep}", "move it to the service or job itself"),
        ("deploy: {x-http: a.org}", "move it to the service or job itself"),
        ("x-healthy-deadline: 1m", "move it to deploy.update_config"),
        ("deploy: {rollback_config: {x-strategy: canary}}", "move it to deploy.update_config"),
        ("x-movable: true", "move it to a volume or a mount"),
        ("x-probe: {tcp: 80}", "move it to healthcheck"),
        ("x-release-watch: 1m", "move it to the top level of the file"),
        ("x-proxy-protocol: v2", "move it to a port in the long syntax"),
        ("x-backups: false", "did you mean 'x-backup'?"),
    ],
)
def test_key_that_would_be_ignored_is_rejected(line: str, advice: str) -> None:
    [error] = load_errors(container(line))
    assert error.startswith("a.yml:5:")
    assert error.endswith(advice)


def test_service_key_on_a_volume_is_rejected() -> None:
    [error] = load_errors(container("volumes: [d:/d]", top="volumes: {d: {x-backup: false}}"))
    assert "'x-backup' has no effect in a volume; move it to the service" in error


@pytest.mark.parametrize("name", ["x-backup", "x-deploy", "x-preview", "x-engines", "x-release"])
def test_top_level_anchor_may_have_a_name_like_a_key(name: str) -> None:
    stack = load(f"{name}: &shared {{user: app}}\n" + service("<<: *shared"))
    assert stack.only.task.run.user == "app"


@pytest.mark.parametrize(
    "line", ["x-engin: docker", "x-preview: {allow: []}", "x-release_watch: 1m"]
)
def test_misspelled_top_level_setting_is_rejected(line: str) -> None:
    [error] = load_errors(f"{line}\n{service()}")
    assert "did you mean" in error


def test_keys_of_other_tools_are_ignored() -> None:
    assert load(service("x-caddy: a", "x-machines: [a]", "x-pre_deploy: {}")) == load(service())
