"""Prints the manual steps that remain after `skep init` or `skep join`."""

from __future__ import annotations

import sys

from skep.cli.parser.machine import InitOptions
from skep.discovery import layout
from skep.discovery.layout import AGENT, MANAGER, Layout
from skep.domain.rows.nodes import Availability

_MODULES = {MANAGER: "skep.manager.main", AGENT: "skep.worker.main"}


def print_programs(of: Layout, *units: str) -> None:
    """Print the commands that start these programs, with the Python that has Skep."""
    print(f"{of.config} is written. There is no systemd here, so start:\n")
    for unit in units:
        module = _MODULES.get(unit, "skep.netproxy.main")
        print(f"  {sys.executable} -P -m {module} --config {of.file(unit)}")


def print_settings(of: Layout, options: InitOptions) -> None:
    """Print the commands for those options of `skep init` that need a running cluster."""
    name = (layout.read(of.file(MANAGER)) or {}).get("name", "")
    commands = []
    # A backup's database has been written with the node's availability.
    if options.availability != Availability.ACTIVE.value and options.restore is None:
        commands.append(f"skep node update --availability {options.availability} {name}")
    if options.storage:
        commands.append("skep storage enable")
    if options.autolock:
        commands.append("skep cluster autolock on")
    if commands:
        print("\nWhen 'skep node ls' shows the node as ready, run:\n")
        print("\n".join(f"  {command}" for command in commands))
