"""Lints the shell scripts that are embedded in Python. `make check` passes ShellCheck's path."""

from __future__ import annotations

import subprocess
import sys

import yaml

from skep.cli.completion.scripts import SCRIPTS
from skep.machine.remote import facts, setup, sources
from skep.machine.remote.cloudinit import parse_source, user_data
from skep.worker.adapters import watchdog
from skep.worker.volumes.adapters import operations as volumes
from skep.worker.volumes.adapters import transfers


def _join_script() -> str:
    """Return the cloud-init script that joins a new machine to the cluster."""
    source = parse_source("http://example.org/skep.deb#sha256=" + 64 * "0")
    managers = ("192.0.2.1:7410", "192.0.2.2:7410")
    files = yaml.safe_load(user_data("token", managers, source))["write_files"]
    (script,) = (file["content"] for file in files if file["path"].endswith("/join"))
    return str(script)


EMBEDDED_SCRIPTS = {
    "completion": SCRIPTS["bash"],
    "facts": facts.PROBE_SCRIPT,
    "installation": setup.INSTALL,
    "docker installation": setup.INSTALL_DOCKER,
    "find manager": setup.FIND_MANAGER,
    "read agent config": setup.READ_AGENT_CONFIG,
    "read joined role": setup.READ_JOINED_ROLE,
    "package build": sources.BUILD,
    "joining": _join_script(),
    "move prologue": transfers._PROLOGUE,
    "move": transfers._RECEIVE.format(checksum=""),
    "guard": watchdog._SCRIPT,
    "volume export": volumes._EXPORT,
    "volume measure": volumes._MEASURE,
}
# Intentional findings.
ALLOWED = {
    "facts": "SC1091",  # Sources the machine's /etc/os-release.
    "guard": "SC2086",  # Splits /proc/PID/stat into words.
}


def main(shellcheck: str) -> None:
    failed = []
    for name, script in EMBEDDED_SCRIPTS.items():
        shell = "bash" if name == "completion" else "sh"
        command = (shellcheck, "--shell", shell, "--exclude", ALLOWED.get(name, ""), "-")
        if subprocess.run(command, input=script, text=True, check=False).returncode:
            failed.append(name)
    if failed:
        raise SystemExit(f"ShellCheck failed for these embedded scripts: {', '.join(failed)}")


if __name__ == "__main__":
    main(sys.argv[1])
