"""The `environment` file, which sets a process's environment after it switches to the task's user.

The file is a shell script that is sourced as that user. A shell starts in a millisecond, and all
values are quoted. If the environment has names that a shell rejects or modifies (such as "a.b" or
UID), Python sets it instead, which takes ten times as long.
"""

from __future__ import annotations

import re
from shlex import quote

from skep.domain.base import Pairs
from skep.worker.engine.process.core.records import EXIT_NOT_SET_UP

SHELL_PATH = "/bin/sh"
SOURCE = "/proc/self/fd/3"
"""The path by which the shell reads the file. The task's user cannot access its directory."""

ENTER = (SHELL_PATH, "-c", f". {SOURCE}", "sh")
"""Command prefix that runs its arguments with the environment from `SOURCE`."""

_SHELL_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
# Variables of dash and bash that are read-only, numeric, or reset by the shell for each command.
_SHELL_RESERVED = frozenset(
    {
        *("BASHOPTS", "BASH_VERSINFO", "DIRSTACK", "EUID", "FUNCNAME", "GROUPS", "LINENO"),
        *("OPTIND", "PPID", "RANDOM", "SECONDS", "SHELLOPTS", "UID", "_"),
    }
)
_ALL = "SKEP_ENVIRONMENT"
# env(1) searches the new PATH for the command and reports any error.
_PYTHON_SCRIPT = f"""\
import os, signal, sys
environment = eval(os.environ["{_ALL}"])
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
os.execve(sys.argv[1], sys.argv[1:], environment)
"""


def environment_script(env: Pairs, working_dir: str, python: str, env_program: str) -> str:
    """Return a script that sets exactly the given environment and execs its arguments.

    `python` and `env_program` are the paths of Python and env(1).
    """
    command = 'exec "$@"'
    if not all(_is_shell_safe(name) for name, _ in env):
        env = ((_ALL, ascii(dict(env))),)
        argv = (python, "-I", "-S", "-c", _PYTHON_SCRIPT, env_program, "--")
        command = f'exec {" ".join(map(quote, argv))} "$@"'
    exports = "".join(f"export {name}={quote(value)}\n" for name, value in env)
    return f"""\
exec 3<&-
cd {quote(working_dir)} || exit {EXIT_NOT_SET_UP}
unset PWD OLDPWD
{exports}{command}
"""


def _is_shell_safe(name: str) -> bool:
    return _SHELL_NAME.fullmatch(name) is not None and name not in _SHELL_RESERVED
