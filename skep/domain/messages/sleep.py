"""The messages on the endpoint stream for services that scale to zero."""

from __future__ import annotations

from skep.domain.base import ServiceId, Struct, TaskId

REPORTED_SERVICES_LIMIT = 2048
REPORTED_TASKS_LIMIT = 256
"""Limits of one node's report. A service stays awake if one of its tasks is omitted."""


class SleepSettings(Struct, frozen=True, kw_only=True):
    """Tells nodes to hold a service's connections whenever it has no endpoints."""

    idle_timeout_ns: int
    wake_timeout_ns: int
    confirmation: int = 0
    """If set, nodes measure the service's tasks again, and include this number in their report."""


class TaskActivity(Struct, frozen=True, kw_only=True):
    """A successful measurement of the connections to one task."""

    task_id: TaskId
    is_idle: bool = False
    """Whether the task has had neither a new nor an open connection for the idle timeout."""


class ServiceActivity(Struct, frozen=True, kw_only=True):
    """What one node knows about the connections to a service."""

    service_id: ServiceId
    is_waiting: bool = False
    """Whether the node holds connections."""
    is_active: bool = False
    """Whether the node may have forwarded a connection within the idle timeout."""
    tasks: tuple[TaskActivity, ...] = ()
    confirmation: int = 0
    """The value of `SleepSettings.confirmation` before `tasks` were measured."""
    cannot_hold: bool = False
    """Whether the node has failed to prepare for holding connections."""
    has_timed_out: bool = False
    """Whether a connection has reached the wake timeout in the last few seconds."""
    refused_port: int = 0
    """The port of that connection, if a running task did not accept it."""
    has_overflowed: bool = False
    """Whether a connection was reset in the last few seconds because too many were held."""

    @property
    def needs_task(self) -> bool:
        """Whether a client wants the service, even if the node had no room to hold it."""
        return self.is_waiting or self.has_overflowed


class ActivityReport(Struct, frozen=True, kw_only=True):
    """Replaces a node's previous report. Services with nothing to report are omitted."""

    services: tuple[ServiceActivity, ...] = ()
