"""Handles the addresses that a task inherits from its slot after it has been assigned."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.messages.session import Assignment
from skep.domain.rows.objects import AddressLease
from skep.domain.spec.container import PullPolicy


def with_addresses_of(assignment: Assignment, latest: Assignment) -> Assignment:
    """Return `assignment` with the addresses and the address lease of `latest`."""
    new = latest.task
    if assignment.task.address_lease is new.address_lease and not differ(assignment, latest):
        return assignment
    task = replace(
        assignment.task,
        address=new.address,
        attachments=new.attachments,
        address_lease=new.address_lease,
    )
    return replace(assignment, task=task)


def without_pull(assignment: Assignment) -> Assignment:
    """Return an assignment that prepares a task again from the images that it has already pulled.

    The task's predecessor has exited by then, so the registry must not delay or fail its start.
    """
    spec, run = assignment.spec, assignment.spec.task.run
    if run.container.pull_policy is not PullPolicy.ALWAYS:
        return assignment
    run = replace(run, container=replace(run.container, pull_policy=PullPolicy.MISSING))
    return replace(assignment, spec=replace(spec, task=replace(spec.task, run=run)))


def differ(left: Assignment, right: Assignment) -> bool:
    """Return whether two assignments of a task have different addresses."""
    return left.task.address != right.task.address or (
        left.task.attachments != right.task.attachments
    )


def are_provisional(assignment: Assignment) -> bool:
    """Return whether a task's addresses may still change, so that it must not start."""
    return assignment.task.address_lease is AddressLease.PROVISIONAL


def may_have_changed(assignment: Assignment) -> bool:
    """Return whether a task may have been prepared with other addresses than it has now."""
    return assignment.task.address_lease is AddressLease.SLOT
