"""Removes a spec's confidential values from an engine's error.

Engines and mount(8) repeat the options that they reject, and the error of a failed rollout is
printed in CI logs.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from skep.domain.base import replace
from skep.domain.confidential import REDACTED
from skep.domain.options.templates import Secrets
from skep.domain.redaction import MIN_LENGTH, redact
from skep.domain.spec.service import RunSpec
from skep.domain.tasktext import Text, edit_quotation, edit_text
from skep.worker.engine.core.causes import quote_with_cause
from skep.worker.engine.protocol import Exit


def remove_secrets(text: Text, secrets: Secrets) -> Text:
    """Replace the secrets of a task's variables, and their recognizable parts, in quoted text."""
    return edit_quotation(text, partial(redact, secrets.values())) if secrets else text


def remove_secrets_from_exit(exit_: Exit, secrets: Secrets) -> Exit:
    """Return an exit status without the secrets in its reason, which may be a line of output."""
    if not secrets:
        return exit_
    reason = remove_secrets(quote_with_cause(exit_.reason, exit_.cause), secrets)
    return replace(exit_, reason=reason)


def remove_values(error: Text, run: RunSpec) -> Text:
    """Replace the values of options and variables in an error. An executable's name remains."""
    replacements = sorted(set(_list_replacements(run)), key=lambda pair: (-len(pair[0]), pair))
    return edit_text(error, partial(_replace_all, replacements))


def _replace_all(replacements: list[tuple[str, str]], text: str) -> str:
    for old, new in replacements:
        if len(old) >= MIN_LENGTH:
            text = text.replace(old, new)
    return text


def _list_replacements(run: RunSpec) -> Iterator[tuple[str, str]]:
    yield from ((f"{name}={value}", f"{name}={REDACTED}") for name, value in run.env if value)
    yield from ((value, REDACTED) for _, value in run.container.log_options)
    for name, value in (option for mount in run.mounts for option in mount.driver_options):
        is_host_path = name == "device" and value.startswith("/") and not value.startswith("//")
        if name == "type" or is_host_path or (name == "o" and "=" not in value):
            continue
        yield value, REDACTED
        # Engines add to the list of mount options, and rewrite some of them.
        words = (word.partition("=") for word in value.split(","))
        yield from ((f"{key}={text}", f"{key}={REDACTED}") for key, _, text in words if text)
    # A common mistake is to give a whole command line as the first item of a list.
    hooks = (*run.pre_start, *run.post_start, *run.pre_stop)
    for command in (run.command or run.args, *(hook.command for hook in hooks)):
        program, space, _ = command[0].partition(" ") if command else ("", "", "")
        if space:
            yield command[0], f"{program} {REDACTED}"
