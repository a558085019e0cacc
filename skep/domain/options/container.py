"""The table of container options.

To add an option:

- Add a row here and a field at the end of `skep.domain.spec.container.ContainerSpec`, then run
  `make api` to update the API description.
- If it has no `engine` name, handle it in skep/worker/engine/docker/core/create.py.
- Options are admin-only by default. Call `allow_deployers` only if no value can harm the node or
  other tasks, or pass a function that detects unsafe values. Docker's defaults are the baseline.
- Put cross-field validation in `skep.domain.checks.container`.
- Document the key in docs/reference/stack-file-keys.md and remove it from the rejected keys in
  `skep.stackfile.keys`.
"""

from __future__ import annotations

from skep.domain.options import confinement
from skep.domain.options import containertypes as types
from skep.domain.options.option import Option
from skep.domain.options.types import BOOLEAN, PAIRS, amount, duration, size

CONTAINER = (
    Option("hostname", types.HOSTNAME, "hostname", "Hostname")
    .with_flag("hostname", "NAME", "container hostname")
    .allow_deployers(),
    Option("domainname", types.HOSTNAME, "domainname", engine="Domainname").allow_deployers(),
    Option("labels", PAIRS, "labels", "Labels")
    .with_flag(
        "container-label",
        "KEY=VALUE",
        "set a container label",
        "remove a container label",
    )
    .allow_deployers(),
    Option("annotations", PAIRS, "annotations", engine="HostConfig.Annotations"),
    Option("network_mode", types.NETWORK_MODE, "network_mode").allow_deployers(
        unless=confinement.find_unsafe_network_mode
    ),
    Option("mac_address", types.MAC_ADDRESS, "mac_address", engine="MacAddress").allow_deployers(),
    Option("dns", types.ADDRESSES, "dns", "DNSConfig.Nameservers", "HostConfig.Dns")
    .with_flag("dns", "ADDRESS", "add a DNS server", "remove a DNS server")
    .allow_deployers(),
    Option("dns_search", types.DNS_WORDS, "dns_search", "DNSConfig.Search", "HostConfig.DnsSearch")
    .with_flag("dns-search", "DOMAIN", "add a DNS search domain", "remove a DNS search domain")
    .allow_deployers(),
    Option("dns_options", types.DNS_WORDS, "dns_opt", "DNSConfig.Options", "HostConfig.DnsOptions")
    .with_flag(
        "dns-option",
        "OPTION",
        "set a resolv.conf option",
        "remove a resolv.conf option, exactly as it was set",
    )
    .allow_deployers(),
    Option("extra_hosts", types.HOSTS, "extra_hosts", "Hosts")
    .with_flag(
        "host",
        "NAME:ADDRESS",
        "add an entry to /etc/hosts",
        "remove all /etc/hosts entries for a name, or only one address",
        "NAME[:ADDRESS]",
    )
    .allow_deployers(),
    Option("init", BOOLEAN, "init", "Init", "HostConfig.Init")
    .with_flag("init", help="run an init process that reaps zombies")
    .allow_deployers(),
    Option("is_read_only", BOOLEAN, "read_only", "ReadOnly", "HostConfig.ReadonlyRootfs")
    .with_flag("read-only", help="mount the root file system read-only")
    .allow_deployers(),
    Option("is_privileged", BOOLEAN, "privileged", engine="HostConfig.Privileged"),
    Option("is_tty", BOOLEAN, "tty", "TTY", "Tty")
    .with_flag("tty", help="allocate a pseudo-TTY", short="-t")
    .allow_deployers(),
    Option("is_stdin_open", BOOLEAN, "stdin_open", "OpenStdin", "OpenStdin").allow_deployers(),
    Option("cap_add", types.CAPABILITIES, "cap_add", "CapabilityAdd", "HostConfig.CapAdd")
    .with_flag("cap-add", "CAPABILITY", "add a Linux capability, such as NET_ADMIN")
    .allow_deployers(unless=confinement.find_unsafe_capability),
    Option("cap_drop", types.CAPABILITIES, "cap_drop", "CapabilityDrop", "HostConfig.CapDrop")
    .with_flag("cap-drop", "CAPABILITY", "drop a Linux capability, or ALL")
    .allow_deployers(),
    Option("group_add", types.WORDS, "group_add", "Groups", "HostConfig.GroupAdd")
    .with_flag("group", "GROUP", "add a supplementary group", "remove a supplementary group")
    .allow_deployers(),
    Option("security_opt", types.SECURITY, "security_opt", "Privileges").allow_deployers(
        unless=confinement.find_unsafe_security_option
    ),
    Option("sysctls", PAIRS, "sysctls", "Sysctls", "HostConfig.Sysctls")
    .with_flag(
        "sysctl",
        "NAME=VALUE",
        "set a kernel parameter in the containers",
        "remove a kernel parameter",
    )
    .allow_deployers(),
    Option("ulimits", types.ULIMITS, "ulimits", "Ulimits", "HostConfig.Ulimits")
    .with_flag(
        "ulimit",
        "NAME=SOFT[:HARD]",
        "set a ulimit, such as nofile=1024:4096",
        "remove a ulimit",
    )
    .allow_deployers(unless=confinement.find_unsafe_ulimit),
    Option("devices", types.DEVICES, "devices"),
    Option(
        "device_requests", types.REQUESTS, "deploy.resources.reservations.devices"
    ).allow_deployers(),
    Option(
        "device_cgroup_rules",
        types.DEVICE_RULES,
        "device_cgroup_rules",
        engine="HostConfig.DeviceCgroupRules",
    ),
    Option("shm_bytes", size(), "shm_size", engine="HostConfig.ShmSize").allow_deployers(),
    Option("memory_swap_bytes", size(-1), "memswap_limit", engine="HostConfig.MemorySwap")
    .with_flag("memory-swap", help="limit on memory plus swap (-1 for unlimited)")
    .allow_deployers(),
    Option(
        "memory_swappiness",
        types.SWAPPINESS,
        "mem_swappiness",
        engine="HostConfig.MemorySwappiness",
    )
    .with_flag(
        "memory-swappiness",
        help="memory swappiness, 0 to 100 (-1 for the node's setting)",
    )
    .allow_deployers(),
    Option(
        "oom_score_adj",
        types.OOM_SCORE,
        "oom_score_adj",
        "OomScoreAdj",
        "HostConfig.OomScoreAdj",
    )
    .with_flag("oom-score-adj", help="OOM score adjustment, -1000 to 1000")
    .allow_deployers(unless=confinement.find_unsafe_oom_score),
    Option("is_oom_kill_disabled", BOOLEAN, "oom_kill_disable", engine="HostConfig.OomKillDisable"),
    Option(
        "cpu_shares", amount(2, 262_144), "cpu_shares", engine="HostConfig.CpuShares"
    ).allow_deployers(unless=confinement.find_unsafe_cpu_shares),
    Option(
        "cpu_period", types.microseconds(1000, 10**6), "cpu_period", engine="HostConfig.CpuPeriod"
    ).allow_deployers(),
    Option(
        "cpu_quota", types.microseconds(1000), "cpu_quota", engine="HostConfig.CpuQuota"
    ).allow_deployers(),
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
    Option("cpuset", types.CPUSET, "cpuset", engine="HostConfig.CpusetCpus").allow_deployers(),
    Option(
        "block_weight", amount(10, 1000), "blkio_config.weight", engine="HostConfig.BlkioWeight"
    ).allow_deployers(unless=confinement.find_unsafe_block_weight),
    Option("block_limits", types.BLOCK_LIMITS, "blkio_config").allow_deployers(
        unless=confinement.find_unsafe_block_limit
    ),
    Option("cgroup_parent", types.PATH, "cgroup_parent"),
    Option(
        "cgroupns_mode",
        types.namespace("host", "private"),
        "cgroup",
        engine="HostConfig.CgroupnsMode",
    ).allow_deployers(unless=confinement.find_host_namespace),
    Option(
        "ipc",
        types.namespace("none", "private", "shareable", "host", is_shareable=True),
        "ipc",
        engine="HostConfig.IpcMode",
    ).allow_deployers(unless=confinement.find_host_namespace),
    Option(
        "pid", types.namespace("host", is_shareable=True), "pid", engine="HostConfig.PidMode"
    ).allow_deployers(unless=confinement.find_host_namespace),
    Option("uts", types.namespace("host"), "uts", engine="HostConfig.UTSMode"),
    Option("userns_mode", types.namespace("host"), "userns_mode", engine="HostConfig.UsernsMode"),
    Option(
        "isolation", types.ISOLATION, "isolation", "Isolation", "HostConfig.Isolation"
    ).allow_deployers(),
    Option("runtime", types.NAME, "runtime"),
    Option("storage_options", PAIRS, "storage_opt", engine="HostConfig.StorageOpt"),
    Option("pull_policy", types.PULL_POLICY, "pull_policy").allow_deployers(),
    Option("pull_refresh_ns", duration(), "pull_refresh_after").allow_deployers(),
)
