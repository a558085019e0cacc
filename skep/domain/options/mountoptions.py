"""The mount options that deployers may use.

Root passes them to mount(8) or to a container engine as one comma-separated string, in which quotes
and commas are significant. Both the option names and the characters in values are therefore
allowlisted.
"""

from __future__ import annotations

import re

from skep.domain.base import Pairs

_HOST_BACKED_VOLUME = "a volume backed by a host directory or disk"

_COMMON = """
defaults ro rw exec noexec nosuid nodev sync async dirsync atime noatime diratime nodiratime
relatime norelatime strictatime nostrictatime
"""
_NFS = """
ac acdirmax acdirmin acl acregmax acregmin actimeo addr bg clientaddr cto fg hard intr local_lock
lock lookupcache minorversion mountaddr mountport mountproto mountvers namlen nconnect nfsvers noac
noacl nocto nointr nolock nordirplus noresvport nosharecache port proto rdirplus resvport retrans
retry rsize sec sharecache soft softerr softreval tcp timeo udp vers wsize
"""
_CIFS = """
acdirmax acregmax actimeo addr cache cifsacl closetimeo dir_mode dom domain echo_interval file_mode
forcegid forceuid gid guest hard iocharset ip mapchars mapposix mfsymlinks nobrl nocase nodfs
noforcegid noforceuid nohandlecache nolease noperm noserverino nosharesock nostrictsync nounix
nouser_xattr pass password perm persistenthandles port resilienthandles rsize rwpidforward seal sec
serverino sign soft uid user username vers workgroup wsize
"""
_TMPFS = "gid mode nr_blocks nr_inodes size uid"
# Other file system types could expose a disk or directory of the node.
_OPTIONS_BY_TYPE = {
    kind: frozenset(f"{_COMMON} {names}".split())
    for kind, names in {
        "nfs": _NFS,
        "nfs4": _NFS,
        "cifs": _CIFS,
        "smb3": _CIFS,
        "tmpfs": _TMPFS,
    }.items()
}
_WELL_KNOWN = frozenset({"bind", "rbind", "dev", "suid", "credentials"}).union(
    *_OPTIONS_BY_TYPE.values()
)
_CREDENTIALS = frozenset({"pass", "password", "user", "username"})
_CREDENTIAL = re.compile(r"""[^\x00-\x1f\x7f"\\]*""")
_VALUE = re.compile(r"[A-Za-z0-9_.:%@\[\]-]*")
_DEVICE = re.compile(r"(?!-)[\w .:/@%+$~\[\]-]*")
_TEMPLATE = re.compile(r"\{\{[^{}]*\}\}")
_TMPFS_MOUNT_VALUES = {"exec": "", "noexec": "", "uid": "[0-9]{1,10}", "gid": "[0-9]{1,10}"}


def find_unsafe_tmpfs_options(options: Pairs) -> str:
    """Describe the admin-only options of a tmpfs mount, or return "" if there are none."""
    unsafe = {
        name
        for name, value in options
        if name not in _TMPFS_MOUNT_VALUES or not re.fullmatch(_TMPFS_MOUNT_VALUES[name], value)
    }
    return f"the mount options {', '.join(sorted(unsafe))}" if unsafe else ""


def find_unsafe_volume_options(options: Pairs, *, is_expanded: bool) -> str:
    """Describe an admin-only option of the local volume driver, or return "" if there is none.

    The description never includes an option's value, which may be a password. Unless `is_expanded`
    is set, the device may contain templates and must be checked again after they are expanded.
    """
    if not options:
        return ""
    by_name = dict(options)
    kind, flags, device = (by_name.get(name, "") for name in ("type", "o", "device"))
    if not is_expanded:
        if "{{" in kind or "{{" in flags:
            return "a volume whose options depend on templates"
        device = _TEMPLATE.sub("x", device)
    if by_name.keys() - {"type", "o", "device"} or kind not in _OPTIONS_BY_TYPE:
        return _HOST_BACKED_VOLUME
    for number, word in enumerate(flags.split(","), 1):
        name, _, value = word.partition("=")
        if word and name not in _OPTIONS_BY_TYPE[kind]:
            # The word may be the rest of a password that contains a comma.
            option = repr(name) if name in _WELL_KNOWN else f"number {number} in 'o'"
            return f"the mount option {option} (treated as {_HOST_BACKED_VOLUME})"
        if not (_CREDENTIAL if name in _CREDENTIALS else _VALUE).fullmatch(value):
            return f"special characters in the mount option {name!r}"
    return "" if _DEVICE.fullmatch(device) else "special characters in a volume's device"
