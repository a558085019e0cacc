"""Reads the user and the capabilities of a process from /proc."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

# Indexed by capability number; see linux/capability.h.
_NAMES = """
CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP LINUX_IMMUTABLE
NET_BIND_SERVICE NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT
SYS_PTRACE SYS_PACCT SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE
AUDIT_WRITE AUDIT_CONTROL SETFCAP MAC_OVERRIDE MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ
PERFMON BPF CHECKPOINT_RESTORE
"""
CAPABILITIES = tuple(_NAMES.split())


class Privileges(NamedTuple):
    """What a process may do. The IDs include the real, effective, saved and supplementary ones."""

    uids: frozenset[int]
    gids: frozenset[int]
    capabilities: frozenset[str]
    """The permitted set."""
    bounding: frozenset[str]
    has_no_new_privs: bool

    @staticmethod
    def confined(uid: int, *capabilities: str) -> Privileges:
        """Return the privileges of a process that can never have more than these."""
        ids, names = frozenset((uid,)), frozenset(capabilities)
        return Privileges(ids, ids, names, names, has_no_new_privs=True)


def read_privileges(pid: int) -> Privileges:
    """Return the privileges of a running process."""
    return parse_privileges(Path(f"/proc/{pid}/status").read_text())


def parse_privileges(status: str) -> Privileges:
    """Parse the contents of /proc/PID/status."""
    fields = {words[0]: words[1:] for words in map(str.split, status.splitlines()) if words}

    def decode(field: str) -> frozenset[str]:
        mask = int(fields[field][0], 16)
        return frozenset(name for bit, name in enumerate(CAPABILITIES) if mask >> bit & 1)

    return Privileges(
        frozenset(map(int, fields["Uid:"])),
        frozenset(map(int, (*fields["Gid:"], *fields["Groups:"]))),
        decode("CapPrm:"),
        decode("CapBnd:"),
        has_no_new_privs=fields["NoNewPrivs:"] == ["1"],
    )
