"""Stack files for canary releases on an in-process cluster."""

from __future__ import annotations

from tests.support.inprocess.shell import Shell

STACK = """
services:
  api:
    command: [api, %s]
    deploy: {update_config: %s}
  bff: {command: [bff], environment: {API: "http://api:80"}}
  web: {command: [web, --backend=bff], %s}
"""
CANARY = "{x-canary: {steps: [10%% for 1s, 50%% for 1s]%s}}"


def write(shell: Shell, version: str, update: str, web: str = "") -> str:
    return f"-c {shell.file(STACK % (version, update, web))} shop"
