"""Keeps track of the copies that a task expects on its node."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.messages.session import Assignment


def merge(assignment: Assignment, latest: Assignment) -> Assignment:
    """Return `assignment` with the copies and shipments of `latest`, or itself if they are equal.

    An expectation is never dropped. The leader stops listing a copy when it is lost, and the task
    would then create an empty volume in its place.
    """
    if latest.shipments != assignment.shipments:
        assignment = replace(assignment, shipments=latest.shipments)
    if latest.copies == assignment.copies:
        return assignment
    copies = tuple({copy.name: copy for copy in (*assignment.copies, *latest.copies)}.values())
    return assignment if copies == assignment.copies else replace(assignment, copies=copies)
