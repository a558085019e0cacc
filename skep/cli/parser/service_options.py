"""The options of `service create` and `service update` that set fields of a service's spec."""

from __future__ import annotations

from skep.cli.parser.options import Parser
from skep.domain.options.option import Option, Shape, value_at
from skep.domain.options.service import PLAIN, SERVICE
from skep.domain.spec.service import LogPolicy


def add_to(command: Parser, *, is_new: bool) -> None:
    """Add the options. Only the help of `service create` (`is_new`) has defaults, since `service
    update` keeps what isn't given."""
    for option in SERVICE:
        if option.flag is not None and (is_new or option.field != "mode"):
            _add(command, option, is_new=is_new)
    text = "no health check: a task is healthy while it runs"
    command.add_argument("--no-healthcheck", action="store_true", default=None, help=text)
    command.switch("--no-resolve-image", "don't ask a registry for the image's digest")
    log = LogPolicy()
    default = f" (default: max-size={log.max_bytes >> 20}M, max-file={log.max_files})"
    text = "max-size or max-file: how much output is kept"
    command.values("--log-opt", "NAME=VALUE", text + (default if is_new else ""))


def _add(command: Parser, option: Option, *, is_new: bool) -> None:
    flag, of = option.flag, option.type
    assert flag is not None
    names, metavar = f"{flag.short} --{flag.name}", flag.metavar or of.metavar
    if flag.removal and not is_new:
        command.values(f"--{flag.name}-add", metavar, flag.help)
        removed = flag.removed or metavar.partition("=")[0]
        command.values(f"--{flag.name}-rm", removed, flag.removal)
    elif flag.removal or of.shape is Shape.LIST:
        command.values(names, metavar, flag.help)
    elif of.shape is Shape.TRUTH:
        # None means that the option wasn't given.
        command.add_argument(*names.split(), action="store_true", default=None, help=flag.help)
    else:
        default = flag.default or _default(option)
        shown = f" (default: {default})" if default and is_new else ""
        command.value(names, metavar, flag.help + shown)


def _default(option: Option) -> str:
    value = value_at(PLAIN, option.field)
    if value in (None, "", ()):
        return ""
    found = option.type.write(value)
    return f"{found:g}" if isinstance(found, float) else str(found)
