"""The `skep` entry point: parses and runs a command, and reports errors.

This module avoids slow imports. Each command imports its dependencies when it runs.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import io
import os
import sys
from collections.abc import Sequence

from skep import portability
from skep.cli.errors import Exit, Failure, as_failure
from skep.cli.parser import command_line
from skep.cli.terminal import names, output

# Imports create many objects and almost no garbage, so collections only delay a command. A deploy
# allocates about half of this number.
GC_THRESHOLD = 150_000


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. Without `arguments`, it is the process's own."""
    if arguments is not None:
        return _run(arguments)
    gc.set_threshold(GC_THRESHOLD)
    codes: list[int] = []
    # Handlers run in reverse order, so this one follows those of the libraries.
    atexit.register(_exit_without_cleanup, codes)
    codes.append(_run(sys.argv[1:]))
    return codes[0]


def _exit_without_cleanup(codes: Sequence[int]) -> None:
    """End the process if its command has returned, before Python takes every module apart."""
    if codes:
        with contextlib.suppress(OSError):  # Python reports this when it flushes again.
            for stream in filter(None, (sys.stdout, sys.stderr)):
                stream.flush()
            os._exit(codes[0])


def _run(arguments: Sequence[str]) -> int:
    # gRPC's internal logs are not useful to users.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    _configure_streams()
    output.reset()
    try:
        handler, options = command_line.parse(arguments)
        handler(options)
        sys.stdout.flush()
    except KeyboardInterrupt as interrupt:
        message = "; ".join(("interrupted", *getattr(interrupt, "__notes__", ())))
        return _report_failure(Failure(message, Exit.INTERRUPTED))
    except BrokenPipeError:
        # The reader of the pipe, such as head, has exited. Python flushes stdout again on exit, so
        # it must remain writable.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return Exit.OK
    except Exception as error:
        failure = as_failure(error)
        if failure is None:
            if os.environ.get("SKEP_DEBUG"):
                raise
            failure = Failure(
                f"internal error: {type(error).__name__}: {error}; set SKEP_DEBUG=1 for a "
                "traceback, and please report this bug"
            )
        return _report_failure(failure)
    return Exit.OK


def _configure_streams() -> None:
    """Escape characters that the terminal cannot encode, and discard output if stdout is closed."""
    portability.prepare_process()
    if not sys.stdout:
        sys.stdout = open(os.devnull, "w")  # noqa: SIM115 - until the process ends
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


def _report_failure(failure: Failure) -> Exit:
    shorten = names.current.shorten
    failure.steps = tuple((shorten(command), shorten(text)) for command, text in failure.steps)
    for message in (str(failure), *failure.others):
        # An indented block after a blank line, such as a file to copy, keeps its layout.
        text, separator, block = message.partition("\n\n ")
        print(f"skep: error: {shorten(' '.join(text.split()))}{separator}{block}", file=sys.stderr)
    for line in failure.detail_lines():
        # Indented lines are the steps, and the output of tasks.
        print(line if line.startswith(" ") else shorten(line), file=sys.stderr)
    return failure.code


if __name__ == "__main__":
    sys.exit(main())
