"""Decides what a change does with the volumes that nodes had before the cluster used them.

Every request that creates a volume or stores a service's spec applies the same rule. `claims`
selects the names to probe the nodes for, `inventory` compares their responses with the record,
`rule` adopts the copies or rejects the change, and `slots` assigns the slots to the copies.
`volumes` applies the rule to the requests that name a volume instead of a service.
"""

from skep.manager.workloads.mounts.core.adoption.claims import volumes_to_probe
from skep.manager.workloads.mounts.core.adoption.rule import Change, adopt_volumes, authorize
from skep.manager.workloads.mounts.core.adoption.volumes import create_volume, switch_copy

__all__ = [
    "Change",
    "adopt_volumes",
    "authorize",
    "create_volume",
    "switch_copy",
    "volumes_to_probe",
]
