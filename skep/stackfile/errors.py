"""Stack file errors, and a collector that reports several of them at once."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, TypeVar

from skep.errors import Rejected

T = TypeVar("T")

# Enough to fix a file in one pass, but few enough to read.
MAX_REPORTED_ERRORS = 10
# Aliases can repeat an error many times, so the number of stored errors is limited.
MAX_STORED_ERRORS = 1000


class Mark(NamedTuple):
    """A position in a file. Lines and columns start at 1."""

    line: int
    column: int
    file: str


class StackFileError(Rejected):
    """The stack file is invalid. The message gives the location and explains how to fix it.

    `additional_errors` holds any further errors, in file order. If `is_deploy_only` is set, the
    error prevents deployment but the stack can still be displayed.
    """

    def __init__(
        self,
        message: str,
        *,
        mark: Mark,
        field: str = "",
        additional_errors: tuple[str, ...] = (),
        is_deploy_only: bool = False,
    ) -> None:
        super().__init__(message, field=field)
        self.file = mark.file
        self.line = mark.line
        self.column = mark.column
        self.additional_errors = additional_errors
        self.is_deploy_only = is_deploy_only


class NeedsContainerError(StackFileError):
    """A service that runs as a plain process uses a key that requires a container engine."""


def format_location(mark: Mark) -> str:
    """Format a position as file:line:column, which editors and terminals recognize."""
    return f"{mark.file}:{mark.line}:{mark.column}"


def error_at(
    mark: Mark, text: str, *, field: str = "", is_deploy_only: bool = False
) -> StackFileError:
    """Return an error with its location prepended to the message."""
    return StackFileError(
        f"{format_location(mark)}: {text}", mark=mark, field=field, is_deploy_only=is_deploy_only
    )


class ErrorCollector:
    """Collects the errors in a stack's files, so that they are reported together."""

    def __init__(self) -> None:
        self._errors: list[StackFileError] = []
        self.count = 0

    def add(self, error: StackFileError) -> None:
        """Record an error."""
        self.count += 1
        if len(self._errors) < MAX_STORED_ERRORS:
            self._errors.append(error)

    def first_since(self, count: int) -> StackFileError | None:
        """Return the first error after index `count`, ignoring deploy-only errors."""
        return next((error for error in self._errors[count:] if not error.is_deploy_only), None)

    def attempt(self, function: Callable[[], T], default: T) -> T:
        """Call `function`. If it raises StackFileError, record the error and return `default`."""
        try:
            return function()
        except StackFileError as error:
            self.add(error)
            return default

    def check(self, files: Sequence[str]) -> None:
        """Raise the first recorded error in file order, if any, with the rest attached to it."""
        self._raise(self._sorted(self._errors, files))

    def check_displayable(self, files: Sequence[str]) -> tuple[str, ...]:
        """Return the deploy-only errors in file order. Raise StackFileError if there are other
        errors.
        """
        self._raise(
            self._sorted((stored for stored in self._errors if not stored.is_deploy_only), files)
        )
        return tuple(str(error) for error in self._sorted(self._errors, files))

    def _sorted(
        self, errors: Iterable[StackFileError], files: Sequence[str]
    ) -> list[StackFileError]:
        """Return the errors in file order, without duplicates."""
        ranks = {file: rank for rank, file in enumerate(files)}

        def rank(error: StackFileError) -> tuple[int, int, int]:
            return ranks.get(error.file, len(ranks)), error.line, error.column

        return list({str(error): error for error in sorted(errors, key=rank)}.values())

    def _raise(self, errors: Sequence[StackFileError]) -> None:
        if not errors:
            return
        first, *rest = errors
        others = [str(error) for error in rest[: MAX_REPORTED_ERRORS - 1]]
        if len(rest) >= MAX_REPORTED_ERRORS:
            hidden = len(rest) - MAX_REPORTED_ERRORS + 1
            others.append(f"{hidden} more not shown; fix the errors above first")
        first.additional_errors = tuple(others)
        raise first
