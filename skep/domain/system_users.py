"""The user and group IDs of unprivileged processes; see docs/contributing/process-privileges.md.

Debian reserves 65000 to 65533 and never assigns them, so these need no account. They are below
65536 because system containers often map no higher IDs. Each kind of process has a separate ID, so
that none of them can trace or signal another. `nobody` is not an option, because tasks use it.
"""

ROUTER_UID = 65520
DNS_UID = 65521
RELAY_UID = 65522
PROBE_UID = 65523
# `skep.runtime.confinement.grant`, which cannot import this module, has the same value.
TOOL_UID = 65524
FETCH_UID = 65533

SYSTEM_UIDS = frozenset((ROUTER_UID, DNS_UID, RELAY_UID, PROBE_UID, TOOL_UID, FETCH_UID))
