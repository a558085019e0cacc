"""Prints the manual steps that remain after `skep init` or `skep join`."""

from __future__ import annotations

import sys

from skep.cli.parser.machine import InitOptions
from skep.discovery import layout
from skep.discovery.layout import AGENT, MANAGER, Layout
from skep.domain.rows.nodes import Availability

_MODULES = {MANAGER: "skep.manager.main", AGENT: "skep.worker.main"}


def print_start_commands(machine: Layout, *units: str) -> None:
    """Print the commands that start the given units with the current Python interpreter."""
    print(
        f"Configuration written to {machine.config}. systemd is not available, so start these "
        "processes manually:\n"
    )
    for unit in units:
        module = _MODULES.get(unit, "skep.netproxy.main")
        print(f"  {sys.executable} -P -m {module} --config {machine.config_file(unit)}")


def print_settings(machine: Layout, options: InitOptions) -> None:
    """Print follow-up commands for `skep init` options that require a running cluster."""
    name = (layout.read(machine.config_file(MANAGER)) or {}).get("name", "")
    commands = []
    # A restored database already has the node's availability set.
    if options.availability != Availability.ACTIVE.value and options.restore is None:
        commands.append(f"skep node update --availability {options.availability} {name}")
    if options.node_timeout_s is not None:
        commands.append(f"skep cluster update --node-timeout {options.node_timeout_s:g}s")
    if options.storage:
        commands.append("skep cluster update --storage")
    if options.autolock:
        commands.append("skep cluster update --autolock")
    if commands:
        print("\nWhen 'skep node ls' shows the node as ready, run:\n")
        print("\n".join(f"  {command}" for command in commands))
