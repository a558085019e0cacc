"""The privileges of the ingress router's container.

Docker gives a user other than root no capabilities, and the host's network has no separate setting
for unprivileged ports. Skep's runtime therefore makes the capability ambient, as Podman does.
"""

from __future__ import annotations

import logging
import os

from skep.domain.base import replace
from skep.domain.ingress import ports_of
from skep.domain.spec.service import RunSpec, ServiceSpec
from skep.domain.system_users import ROUTER_UID
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.core.daemonfile import RUNTIME

log = logging.getLogger(__name__)

FIRST_UNPRIVILEGED_PORT = 1024


async def confine_router(api: DockerApi, spec: ServiceSpec, run: RunSpec) -> RunSpec:
    """Return `run` with the least privileges that let the router bind its ports and read its files.

    It runs as UID 0 only if the dedicated user could not do so. Raises Retryable if the engine is
    unavailable.
    """
    container, is_root = run.container, os.geteuid() == 0
    has_ambient = (await api.get_capabilities()).has_ambient_capabilities
    uses_runtime = (
        is_root
        and not (has_ambient or container.runtime)
        and RUNTIME in ((await api.info()).get("Runtimes") or ())
    )
    needs_capability = min(ports_of(spec), default=0) < FIRST_UNPRIVILEGED_PORT
    can_bind = has_ambient or uses_runtime or not needs_capability
    if is_root and not can_bind:
        log.warning("router user=root why='Docker has no Skep runtime; run skep node setup'")
    # The files of a netproxy that is not root cannot be shared with the dedicated user.
    needed = ("NET_BIND_SERVICE",) if is_root else ("NET_BIND_SERVICE", "DAC_OVERRIDE")
    container = replace(
        container,
        cap_drop=("ALL",),
        cap_add=tuple(dict.fromkeys((*container.cap_add, *needed))),
        security_opt=tuple(dict.fromkeys((*container.security_opt, "no-new-privileges"))),
        runtime=RUNTIME if uses_runtime else container.runtime,
    )
    user = f"{ROUTER_UID}:{ROUTER_UID}" if is_root and can_bind else "0:0"
    return replace(run, user=user, container=container)
