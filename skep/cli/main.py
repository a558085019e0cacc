"""The entry point of `skep`: parses and runs a command, and reports errors in one line.

Nothing slow is imported here: each command imports what it needs when it is called.
"""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Sequence

from skep.cli.errors import Exit, Failure, as_failure
from skep.cli.parser import command_line


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command; returns its exit code."""
    # gRPC's own log lines mean nothing to users.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    _write_anything()
    try:
        handler, options = command_line.parse(sys.argv[1:] if arguments is None else arguments)
        handler(options)
        sys.stdout.flush()
    except KeyboardInterrupt:
        words = "interrupted; the cluster continues with the request"
        return _end(Failure(words, Exit.INTERRUPTED))
    except BrokenPipeError:
        # The reader of the output, such as head, has ended. Python flushes stdout once more at its
        # end, and must find it open.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return Exit.OK
    except Exception as error:
        failure = as_failure(error)
        if failure is None:
            if os.environ.get("SKEP_DEBUG"):
                raise
            failure = Failure(
                f"a fault of skep's own: {type(error).__name__}: {error}; set SKEP_DEBUG=1 to see "
                "where, and report it"
            )
        return _end(failure)
    return Exit.OK


def _write_anything() -> None:
    """Print characters that the terminal doesn't have as numbers, instead of failing; and nothing
    where stdout is closed."""
    if not sys.stdout:
        sys.stdout = open(os.devnull, "w")  # noqa: SIM115 - until the process ends
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


def _end(failure: Failure) -> Exit:
    for each in (str(failure), *failure.others):
        line = " ".join(each.split())
        print(f"skep: error: {line}", file=sys.stderr)
    for line in failure.after():
        print(line, file=sys.stderr)
    return failure.code


if __name__ == "__main__":
    sys.exit(main())
