"""Flags for `skep up`, `create`, `down` and `rm`. Compose's are honored, or rejected by name."""

from __future__ import annotations

from skep.cli.options import ProjectCommandOptions
from skep.cli.parser.options import Parser, stop_timeout, wait_timeout
from skep.cli.parser.project import project_flags
from skep.cli.parser.pull import add_pull_flag
from skep.cli.parser.stack import add_deploy_flags

_ATTACHED = "it does not attach to services; use 'skep logs -f'"
_NOT_FOR_UP = {
    "-V --renew-anon-volumes": (
        "a deploy never discards data, because it may be rolled back; first delete the anonymous "
        "volumes with 'skep rm -sv SERVICE'"
    ),
    "-w --watch": "run 'skep up' again after a change",
    "--abort-on-container-exit --abort-on-container-failure --exit-code-from": (
        "services that exit are restarted; for a command's exit code, use 'skep run --rm SERVICE'"
    ),
    "--attach --attach-dependencies --menu": _ATTACHED,
}


class DownOptions(ProjectCommandOptions):
    """Options for `skep down` and `skep rm`."""

    volumes: bool
    yes: bool
    dry_run: bool
    timeout: float | None
    remove_orphans: bool = False
    grace_s: int | None = None
    rmi: str | None = None
    stop: bool = False


def up(up: Parser) -> None:
    """Add the options of `skep up`."""
    project_flags(up, file_flags="-f --file -c")
    add_deploy_flags(up)
    add_pull_flag(up)
    text = "same as --quiet, because pulls are part of the rollout's progress"
    up.add_argument("--quiet-pull", action="store_true", dest="quiet", help=text)
    wait_timeout(up, "the update policies")
    up.set_defaults(detach=False, is_up=True)
    text = "do not print the output of named services that complete; the command always waits"
    up.add_argument("-d", "--detach", "--wait", action="store_false", dest="attach", help=text)
    up.accept("--no-log-prefix --timestamps --menu=false", "no effect: logs are never followed")
    up.accept("--no-attach", "no effect, for the same reason", value="SERVICE")
    text = "forget the flags of the last 'skep build'; services with 'build' are always built"
    up.add_argument("--build", action="store_true", dest="rebuild", help=text)
    up.switch("--force-recreate", "replace the tasks of the selected services, even if unchanged")
    up.switch("--always-recreate-deps", "do the same for the dependencies of the named services")
    up.switch("--no-recreate", "do not change existing services; only create and start services")
    up.switch("--no-start", "leave new and changed services stopped, as 'skep create' does")
    text = "set the number of replicas of a service; can be repeated"
    up.values("--scale", "SERVICE=REPLICAS", text)
    stop_timeout(up)
    up.switch("--dry-run", "only show what would change, as 'skep plan' does, but exit with 0")
    up.switch("--run-commands", "with --dry-run, run the files' builds, x-command and sops")
    up.switch("--quiet-build", "show the builder's output only if a build fails")
    up.switch("--no-color", "do not color the output")
    for names, reason in _NOT_FOR_UP.items():
        up.reject(names, reason)


def create(command: Parser) -> None:
    """Add the options of `skep create`, which is `skep up --no-start`."""
    up(command)
    command.set_defaults(no_start=True, attach=False)


def down(down: Parser) -> None:
    """Add the options of `skep down`."""
    down.options_type = DownOptions
    project_flags(down, file_flags="-f --file -c")
    down.argument("services", "SERVICE", "only remove these services (default: all)", nargs="*")
    down.switch("-v --volumes", "also delete the volumes that they mount, but no ./paths; asks")
    down.switch("-y --yes", "do not ask (by default, it asks unless the cluster is a local one)")
    down.switch("--remove-orphans", "also remove the services that are not in the files")
    text = (
        "delete the services' built images unless a rollback needs them; with 'all', the next "
        "'skep up' also pulls their other images again"
    )
    down.choice("--rmi", "local|all", text)
    stop_timeout(down)
    _add_removal_flags(down)
    down.reject("--preview", "remove a preview with 'skep stack rm STACK-PREVIEW'")


def rm(rm: Parser) -> None:
    """Add the options of `skep rm`."""
    rm.options_type = DownOptions
    project_flags(rm, file_flags="--file")
    rm.argument("services", "SERVICE", "only remove these services (default: all)", nargs="*")
    rm.switch("-s --stop", "also remove services that are running")
    rm.switch("-v --volumes", "also delete their anonymous volumes; asks")
    text = "do not ask (by default, it asks unless the cluster is a local one)"
    rm.add_argument("-f", "--force", "-y", "--yes", action="store_true", dest="yes", help=text)
    rm.accept("-a --all", "no effect, as in Compose")
    _add_removal_flags(rm)


def _add_removal_flags(command: Parser) -> None:
    command.switch("--dry-run", "only show what would be removed")
    wait_timeout(command, "the stop grace periods")
