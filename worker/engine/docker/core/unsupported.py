"""Container settings that an engine would silently ignore."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from skep.domain.spec.service import RunSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import Rejected

SUBPATH = "mounts.subpath"
VOLUME_OPTIONS = "mounts.driver_options"
ANNOTATIONS = "container.annotations"
DOMAINNAME = "container.domainname"
MAC_ADDRESS = "container.mac_address"
RUNTIME = "container.runtime"
SECCOMP = "container.security_opt"

_USED: Mapping[str, Callable[[RunSpec], bool]] = {
    SUBPATH: lambda run: any(mount.subpath and not mount.project for mount in run.mounts),
    VOLUME_OPTIONS: lambda run: any(map(_is_anonymous_with_options, run.mounts)),
    ANNOTATIONS: lambda run: bool(run.container.annotations),
    DOMAINNAME: lambda run: bool(run.container.domainname),
    MAC_ADDRESS: lambda run: bool(run.container.mac_address),
    RUNTIME: lambda run: bool(run.container.runtime),
    SECCOMP: lambda run: any(opt.startswith("seccomp={") for opt in run.container.security_opt),
}


def reject_unsupported(run: RunSpec, unsupported: Mapping[str, str]) -> None:
    """Raise Rejected if the spec uses an unsupported setting.

    `unsupported` maps field names to error messages.
    """
    for field, reason in unsupported.items():
        if _USED[field](run):
            raise Rejected(reason, field=f"spec.task.run.{field}")


def _is_anonymous_with_options(mount: Mount) -> bool:
    """Return whether a mount is an anonymous volume with a driver or driver options."""
    is_anonymous = mount.kind is MountKind.VOLUME and not mount.source
    return is_anonymous and bool(mount.driver or mount.driver_options)
