"""Selects a container's log driver and options.

The service's settings take precedence over the engine's defaults. Skep only adds rotation limits
where neither sets any, because Docker's default driver would otherwise fill the disk.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from skep.domain.base import Pairs, Struct, pairs
from skep.domain.spec.container import FILE_LOG_DRIVERS
from skep.domain.spec.service import LogPolicy, RunSpec


class LogDefaults(Struct, frozen=True, kw_only=True):
    """The `log-driver` and `log-opts` settings of an engine."""

    driver: str = "json-file"
    options: Pairs = ()


def parse_log_defaults(details: Mapping[str, Any]) -> LogDefaults:
    """Return the engine's defaults, given a container that was created without log settings."""
    config = details["HostConfig"]["LogConfig"]
    return LogDefaults(driver=config["Type"], options=pairs(config.get("Config") or {}))


def build_log_config(run: RunSpec, defaults: LogDefaults) -> dict[str, Any]:
    """Return the LogConfig of a container create request.

    The engine adds its default options if the driver is its default driver.
    """
    driver = run.container.log_driver or defaults.driver
    options = dict(run.container.log_options)
    limits = {"max-size": str(run.log.max_bytes), "max-file": str(run.log.max_files)}
    if driver in FILE_LOG_DRIVERS:
        engine = dict(defaults.options) if driver == defaults.driver else {}
        if run.log != LogPolicy():
            options = limits | options
        elif "max-size" not in engine:
            options = {name: limits[name] for name in limits if name not in engine} | options
        if (driver == "local" or "compress" in engine) and options.get("max-file") == "1":
            # Docker rejects compression for a single file.
            options = {"compress": "false"} | options
    elif not run.container.log_driver:
        # The engine's driver would reject these limits, and Docker ignores those for its cache.
        options = {name: value for name, value in options.items() if name not in limits}
    return {"Type": driver, "Config": options}
