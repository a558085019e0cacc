"""The driver of rolling reboots. It has no job, because the order is in the node's directive."""

from __future__ import annotations

from skep.manager.operations.driver import Driver
from skep.manager.operations.reboots.core import steps

REBOOT = Driver(phases=steps.PHASES, advance=steps.advance, fail=steps.fail, cancel=steps.cancel)
