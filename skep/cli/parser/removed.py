"""Spellings that no longer exist. Each gets an error that names its replacement."""

from __future__ import annotations

from collections.abc import Sequence

# The key is a command or a command group, optionally followed by one of its flags.
REMOVED: dict[str, str] = {
    **{
        f"stack {name}": f"'skep {name}' in the project directory, or 'skep {name} -p STACK'"
        for name in ("plan", "why", "history", "rollback", "stop", "start", "restart", "logs")
    },
    "stack diff": "'skep history -p STACK --diff', or 'skep plan --diff' to compare with files",
    "stack show": "'skep history -p STACK --revision latest'",
    **{
        f"service {name}": f"'skep {name} SERVICE' in a project, or 'skep {name} service/NAME'"
        for name in ("why", "history", "restart")
    },
    "service diff": "'skep history service/NAME --diff'",
    "logs --raw": "'skep logs --no-log-prefix'",
    "manager": "'skep node add --role manager' or 'skep node demote'",
    "machine": "'skep node add' or 'skep join-token worker --format cloud-init'",
    "storage": "'skep cluster update --storage' or 'skep cluster status'",
    "ca ls": "'skep ca'",
    "ca rotate": "'skep ca --rotate'",
    "cluster autolock": "'skep cluster update --autolock=true|false'",
    "cluster backup": "'skep cluster export'",
    "cluster verify": "'skep cluster restore --dry-run'",
    "cluster continue-restore": "'skep cluster restore'",
    "cluster recover": "'skep cluster force-new'",
    "node setup-docker": "'skep node setup'",
    "node setup-podman": "'skep node setup --engine podman'",
    "node accept-duplicate": "'skep node resolve-duplicate --keep duplicate'",
    "node dismiss-duplicate": "'skep node resolve-duplicate --keep original'",
    "node setup --folder": "--to",
    "node setup --daemon-file": "--config",
    "node setup --config-file": "--config",
    "cluster force-new --unlock-key-file": "--key-file",
    "backup policy --no-key": "--quiet",
    "up --managers": "'skep local up'",
    "up --workers": "'skep local up'",
    "up --engine": "'skep local up'",
    "up --plane": "'skep local up'",
    "up --name": "'skep local up' for a local cluster, or -p for a project",
    "down --name": "'skep local down' for a local cluster, or -p for a project",
    "local clean": "'skep local stop --prune'",
    "local kill": "'skep local stop --force'",
    "backup policy set": "'skep backup policy --schedule CRON'",
    "backup policy show": "'skep backup policy'",
    "backup policy rm": "'skep backup policy --schedule off'",
    "backup destination add": "'skep backup destination set NAME URL'",
    "backup destination update": "'skep backup destination set NAME'",
    "backup destination usage": "'skep backup destination ls --size'",
    "job run": "'skep run JOB', or 'skep run -d JOB' to run it without waiting",
    "job history": "'skep runs JOB'",
    "runs ls": "'skep runs'",
    "runs wait": "'skep service wait RUN'",
    "runs stop": "'skep service rm RUN'",
    "runs rm": "'skep service rm RUN'",
    "network why": "'skep network doctor NAME --from TASK'",
    "context docker-host": "'skep context show --format docker-host'",
    "user create --stacks": "--stack",
    "user create --images": "--image",
    "backup restore --slot": "--index",
    "backup verify --slot": "--index",
    "volume export --files": "--raw",
    "volume ls --bind-mounts": "--all",
    "network create --encrypted": "--opt encrypted",
    "events --for": "--timeout",
    "init --passphrase-file": "--key-file",
    "cluster export --passphrase-file": "--key-file",
    "cluster restore --passphrase-file": "--key-file",
    "init --recovery-key-file": "--key-file",
    "cluster restore --recovery-key-file": "--key-file",
    "unlock --unlock-key-file": "--key-file",
    "service promote": "'skep service approve'",
    "service abort": "'skep service rollback', in scripts with '--revision N'",
    "stack promote": "'skep stack release'",
    "stack wait": "'skep service wait -p STACK'",
    "operation inspect": "'skep operation ls OPERATION --format json'",
    "notify history": "'skep notify ls'",
}


def find_removed(words: Sequence[str]) -> str:
    """Return the error for a command line that starts with a removed command, or ""."""
    for length in range(len(words), 0, -1):
        if (spelling := " ".join(words[:length])) in REMOVED:
            return f"'skep {spelling}' has been replaced: use {REMOVED[spelling]}"
    return ""
