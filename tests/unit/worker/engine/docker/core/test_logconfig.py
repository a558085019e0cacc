"""Tests for the precedence of a service's, an engine's and Skep's log settings."""

from __future__ import annotations

import pytest

from skep.domain.base import pairs
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import LogPolicy, RunSpec
from skep.worker.engine.docker.core.logconfig import LogDefaults, build_log_config

ROTATED = LogDefaults(options=(("max-size", "100m"),))
SYSLOG = LogDefaults(driver="syslog")
SKEP_LIMITS = {"max-size": "10485760", "max-file": "2"}
SKEP_SIZE = {"max-size": "10485760"}
COMPRESSED = LogDefaults(options=(("compress", "true"), ("max-size", "100m")))
SINGLE = RunSpec(container=ContainerSpec(log_options=(("max-file", "1"),)))
UNCOMPRESSED = {"max-file": "1", "compress": "false"}
POLICY = RunSpec(log=LogPolicy(max_bytes=1000, max_files=5))


def logging(driver: str = "", size: str = "") -> RunSpec:
    options = pairs({"max-size": size} if size else {})
    return RunSpec(container=ContainerSpec(log_driver=driver, log_options=options))


@pytest.mark.parametrize(
    ("run", "defaults", "driver", "options"),
    [
        (logging(), LogDefaults(), "json-file", SKEP_LIMITS),
        (logging(), LogDefaults(driver="local"), "local", SKEP_LIMITS),
        (logging(), ROTATED, "json-file", {}),
        (logging(size="10m"), ROTATED, "json-file", {"max-size": "10m"}),
        (logging("local"), ROTATED, "local", SKEP_LIMITS),
        (POLICY, ROTATED, "json-file", {"max-size": "1000", "max-file": "5"}),
        (logging(), SYSLOG, "syslog", {}),
        (logging(size="1m"), SYSLOG, "syslog", {}),
        (POLICY, SYSLOG, "syslog", {}),
        (logging("json-file"), SYSLOG, "json-file", SKEP_LIMITS),
        (logging("gelf"), ROTATED, "gelf", {}),
        (logging(), LogDefaults(options=(("max-file", "9"),)), "json-file", SKEP_SIZE),
        (SINGLE, LogDefaults(), "json-file", {"max-file": "1"} | SKEP_SIZE),
        (SINGLE, LogDefaults(driver="local"), "local", UNCOMPRESSED | SKEP_SIZE),
        (SINGLE, COMPRESSED, "json-file", UNCOMPRESSED),
        (SINGLE, SYSLOG, "syslog", {}),
    ],
)
def test_precedence(
    run: RunSpec, defaults: LogDefaults, driver: str, options: dict[str, str]
) -> None:
    assert build_log_config(run, defaults) == {"Type": driver, "Config": options}
