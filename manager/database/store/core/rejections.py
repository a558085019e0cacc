"""Lets a plan continue after a failed check, so that it reports all errors at once.

A check that later checks can do without uses `attempt` or `reject`. Both raise as usual, except
within `collect`. Any other error ends the collection, so a check never runs on state that an
earlier check has rejected unless it says so.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator

from skep.errors import CallError, Rejected
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

log = logging.getLogger(__name__)

Rejection = CallError | Rejected

# Bounds the response, and the work that an invalid request causes.
REJECTIONS_LIMIT = 200


@contextlib.contextmanager
def collect(tx: Transaction) -> Iterator[list[Rejection]]:
    """Collect the errors of a block in the yielded list. `tx` must not be committed afterward."""
    errors: list[Rejection] = []
    tx.rejections = errors
    try:
        yield errors
    except (CallError, Rejected) as error:
        errors.append(error)
    except (AssertionError, LookupError):
        if not errors:
            raise
        # The errors so far are more useful than an internal error that they have caused.
        log.exception("why=a check relies on a check that has failed")
    finally:
        tx.rejections = None


@contextlib.contextmanager
def attempt(view: View) -> Iterator[None]:
    """Run a check. If it fails while errors are collected, record the error and continue."""
    try:
        yield
    except (CallError, Rejected) as error:
        reject(view, error)


def reject(view: View, error: Rejection) -> None:
    """Raise an error or, while errors are collected, record it and return."""
    errors = view.rejections if isinstance(view, Transaction) else None
    if errors is None or len(errors) >= REJECTIONS_LIMIT:
        raise error
    errors.append(error)


def count(view: View) -> int:
    """Return the number of errors that have been recorded."""
    return len(view.rejections or ()) if isinstance(view, Transaction) else 0


@contextlib.contextmanager
def raising(tx: Transaction) -> Iterator[None]:
    """Raise the first error of a block, for checks that decide what the caller may learn."""
    errors, tx.rejections = tx.rejections, None
    try:
        yield
    finally:
        tx.rejections = errors


@contextlib.contextmanager
def rewriting(tx: Transaction, rewrite: Callable[[Rejection], Rejection]) -> Iterator[None]:
    """Apply `rewrite` to every error of a block, whether it is raised or recorded."""
    start = count(tx)
    try:
        yield
    except (CallError, Rejected) as error:
        if (rewritten := rewrite(error)) is error:
            raise
        raise rewritten from None
    finally:
        if tx.rejections is not None:
            tx.rejections[start:] = map(rewrite, tx.rejections[start:])
