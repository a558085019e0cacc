"""The table of container options.

To add an option:

- Add a row here and a field at the end of `skep.domain.spec.container.ContainerSpec`, then run
  `make api` to update the API description.
- If it has no `engine` name, handle it in skep/worker/engine/docker/core/create.py.
- Options are admin-only by default. Call `allow_deployers` only if no value can harm the node or
  other tasks, or pass a function that detects unsafe values. Docker's defaults are the baseline.
- Put cross-field validation in `skep.domain.checks.container`.
- Document the key in docs/stack-files.md and remove it from the rejected keys in
  `skep.stackfile.keys`.
"""

from __future__ import annotations

from skep.domain.options import confinement
from skep.domain.options import containertypes as types
from skep.domain.options.option import Option
from skep.domain.options.types import PAIRS, TRUTH, amount, size

CONTAINER = (
    Option("hostname", types.HOSTNAME, "hostname", "Hostname")
    .by("hostname", "NAME", "container hostname")
    .for_all(),
    Option("domainname", types.HOSTNAME, "domainname", engine="Domainname").for_all(),
    Option("labels", PAIRS, "labels", "Labels")
    .by(
        "container-label",
        "KEY=VALUE",
        "set a container label",
        "remove a container label",
    )
    .for_all(),
    Option("annotations", PAIRS, "annotations", engine="HostConfig.Annotations"),
    Option("network_mode", types.NETWORK_MODE, "network_mode").for_all(
        unless=confinement.host_namespace
    ),
    Option("mac_address", types.MAC_ADDRESS, "mac_address", engine="MacAddress").for_all(),
    Option("dns", types.ADDRESSES, "dns", "DNSConfig.Nameservers", "HostConfig.Dns")
    .by("dns", "ADDRESS", "add a DNS server", "remove a DNS server")
    .for_all(),
    Option("dns_search", types.DNS_WORDS, "dns_search", "DNSConfig.Search", "HostConfig.DnsSearch")
    .by("dns-search", "DOMAIN", "add a DNS search domain", "remove a DNS search domain")
    .for_all(),
    Option("dns_options", types.DNS_WORDS, "dns_opt", "DNSConfig.Options", "HostConfig.DnsOptions")
    .by(
        "dns-option",
        "OPTION",
        "set a resolv.conf option",
        "remove a resolv.conf option, exactly as it was set",
    )
    .for_all(),
    Option("extra_hosts", types.HOSTS, "extra_hosts", "Hosts")
    .by(
        "host",
        "NAME:ADDRESS",
        "add an entry to /etc/hosts",
        "remove all /etc/hosts entries for a name, or only one address",
        "NAME[:ADDRESS]",
    )
    .for_all(),
    Option("init", TRUTH, "init", "Init", "HostConfig.Init")
    .by("init", help="run an init process that reaps zombies")
    .for_all(),
    Option("is_read_only", TRUTH, "read_only", "ReadOnly", "HostConfig.ReadonlyRootfs")
    .by("read-only", help="mount the root file system read-only")
    .for_all(),
    Option("is_privileged", TRUTH, "privileged", engine="HostConfig.Privileged"),
    Option("is_tty", TRUTH, "tty", "TTY", "Tty")
    .by("tty", help="allocate a pseudo-TTY", short="-t")
    .for_all(),
    Option("is_stdin_open", TRUTH, "stdin_open", "OpenStdin", "OpenStdin").for_all(),
    Option("cap_add", types.CAPABILITIES, "cap_add", "CapabilityAdd", "HostConfig.CapAdd")
    .by("cap-add", "CAPABILITY", "add a Linux capability, such as NET_ADMIN")
    .for_all(unless=confinement.added_capability),
    Option("cap_drop", types.CAPABILITIES, "cap_drop", "CapabilityDrop", "HostConfig.CapDrop")
    .by("cap-drop", "CAPABILITY", "drop a Linux capability, or ALL")
    .for_all(),
    Option("group_add", types.WORDS, "group_add", "Groups", "HostConfig.GroupAdd")
    .by("group", "GROUP", "add a supplementary group", "remove a supplementary group")
    .for_all(),
    Option("security_opt", types.SECURITY, "security_opt", "Privileges").for_all(
        unless=confinement.security_option
    ),
    Option("sysctls", PAIRS, "sysctls", "Sysctls", "HostConfig.Sysctls")
    .by(
        "sysctl",
        "NAME=VALUE",
        "set a kernel parameter in the containers",
        "remove a kernel parameter",
    )
    .for_all(),
    Option("ulimits", types.ULIMITS, "ulimits", "Ulimits", "HostConfig.Ulimits")
    .by(
        "ulimit",
        "NAME=SOFT[:HARD]",
        "set a ulimit, such as nofile=1024:4096",
        "remove a ulimit",
    )
    .for_all(unless=confinement.raised_priority),
    Option("devices", types.DEVICES, "devices"),
    Option("device_requests", types.REQUESTS, "deploy.resources.reservations.devices").for_all(
        unless=confinement.requested_device
    ),
    Option(
        "device_cgroup_rules",
        types.DEVICE_RULES,
        "device_cgroup_rules",
        engine="HostConfig.DeviceCgroupRules",
    ),
    Option("shm_bytes", size(), "shm_size", engine="HostConfig.ShmSize").for_all(),
    Option("memory_swap_bytes", size(-1), "memswap_limit", engine="HostConfig.MemorySwap")
    .by("memory-swap", help="limit on memory plus swap (-1 for unlimited)")
    .for_all(),
    Option(
        "memory_swappiness",
        types.SWAPPINESS,
        "mem_swappiness",
        engine="HostConfig.MemorySwappiness",
    )
    .by(
        "memory-swappiness",
        help="memory swappiness, 0 to 100 (-1 for the node's setting)",
    )
    .for_all(),
    Option(
        "oom_score_adj",
        types.OOM_SCORE,
        "oom_score_adj",
        "OomScoreAdj",
        "HostConfig.OomScoreAdj",
    )
    .by("oom-score-adj", help="OOM score adjustment, -1000 to 1000")
    .for_all(unless=confinement.spared_memory),
    Option("is_oom_kill_disabled", TRUTH, "oom_kill_disable", engine="HostConfig.OomKillDisable"),
    Option("cpu_shares", amount(2, 262_144), "cpu_shares", engine="HostConfig.CpuShares").for_all(
        unless=confinement.more_cpu
    ),
    Option(
        "cpu_period", types.microseconds(1000, 10**6), "cpu_period", engine="HostConfig.CpuPeriod"
    ).for_all(),
    Option(
        "cpu_quota", types.microseconds(1000), "cpu_quota", engine="HostConfig.CpuQuota"
    ).for_all(),
    Option(
        "cpu_realtime_period",
        types.microseconds(1),
        "cpu_rt_period",
        engine="HostConfig.CpuRealtimePeriod",
    ),
    Option(
        "cpu_realtime_runtime",
        types.microseconds(1),
        "cpu_rt_runtime",
        engine="HostConfig.CpuRealtimeRuntime",
    ),
    Option("cpuset", types.CPUSET, "cpuset", engine="HostConfig.CpusetCpus").for_all(),
    Option(
        "block_weight", amount(10, 1000), "blkio_config.weight", engine="HostConfig.BlkioWeight"
    ).for_all(unless=confinement.more_disk),
    Option("block_limits", types.BLOCK_LIMITS, "blkio_config").for_all(
        unless=confinement.more_of_disk
    ),
    Option("cgroup_parent", types.PATH, "cgroup_parent"),
    Option(
        "cgroupns_mode",
        types.namespace("host", "private"),
        "cgroup",
        engine="HostConfig.CgroupnsMode",
    ).for_all(unless=confinement.host_namespace),
    Option(
        "ipc",
        types.namespace("none", "private", "shareable", "host"),
        "ipc",
        engine="HostConfig.IpcMode",
    ).for_all(unless=confinement.host_namespace),
    Option("pid", types.namespace("host"), "pid", engine="HostConfig.PidMode"),
    Option("uts", types.namespace("host"), "uts", engine="HostConfig.UTSMode"),
    Option("userns_mode", types.namespace("host"), "userns_mode", engine="HostConfig.UsernsMode"),
    Option(
        "isolation", types.ISOLATION, "isolation", "Isolation", "HostConfig.Isolation"
    ).for_all(),
    Option("runtime", types.NAME, "runtime"),
    Option("storage_options", PAIRS, "storage_opt", engine="HostConfig.StorageOpt"),
    Option("pull_policy", types.PULL_POLICY, "pull_policy").for_all(),
)
