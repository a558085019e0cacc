"""The driver of rolling upgrades. It has no job, because a client uploads the packages."""

from __future__ import annotations

from skep.manager.operations.driver import Driver
from skep.manager.operations.upgrades.core import steps

UPGRADE = Driver(phases=steps.PHASES, advance=steps.advance, fail=steps.fail, cancel=steps.cancel)
