# Alerts for operators. The `action` annotation suggests what to check first.
groups:
  - name: skep
    rules:
      - alert: SkepProcessDown
        expr: up{job=~"skep-.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.instance }} is not responding"
          action: "On that node: systemctl status {{ $labels.job }}"

      - alert: SkepCertificateExpires
        expr: skep_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.job }} on {{ $labels.instance }} expires within a week"
          action: "Automatic renewal has not succeeded. Search for 'not renewed' in journalctl -u {{ $labels.job }}"

      # Automatic renewal happens before the last sixth of a certificate's lifetime.
      - alert: SkepClusterCertificateExpires
        expr: >-
          max by (kind, name) (skep_cluster_certificate_expiry_timestamp_seconds) - time()
          < clamp_max(max by (kind, name) (skep_cluster_certificate_lifetime_seconds) / 6, 14 * 86400)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A certificate expires soon or has expired ({{ $labels.kind }} {{ $labels.name }})"
          action: "Depending on its kind: skep node ls, skep user ls, skep ingress ls, or skep ca --rotate"

      # A manager that is cut off from the others reports outdated backups, so only the leader counts.
      - alert: SkepBackupFailed
        expr: max by (series, volume) (skep_backup_failed and on (instance) skep_raft_is_leader == 1) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The backup of {{ $labels.volume }} failed or is corrupt"
          action: skep backup status

      - alert: SkepBackupOverdue
        expr: max by (series, volume) (skep_backup_overdue and on (instance) skep_raft_is_leader == 1) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The latest good backup of {{ $labels.volume }} is older than its schedule allows"
          action: skep backup status

      - alert: SkepBackupsPaused
        expr: max(skep_backups_paused and on (instance) skep_raft_is_leader == 1) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: Backups, scheduled jobs and notifications are still paused after a cluster recovery
          action: "Once the old cluster is shut down: skep cluster resume"

      - alert: SkepNoLeader
        expr: absent(skep_raft_is_leader == 1)
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: The cluster has no leader. Services keep running, but changes are rejected and failed tasks are not replaced
          action: Check that a majority of the managers are running and can reach each other's Raft port

      - alert: SkepManagerLocked
        expr: skep_manager_locked == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Manager {{ $labels.instance }} has restarted and is waiting for the unlock key"
          action: "On that machine: skep unlock"

      - alert: SkepManagerBehind
        expr: scalar(max(skep_raft_commit_index)) - skep_raft_applied_index > 1000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Manager {{ $labels.instance }} is lagging behind the other managers"
          action: "Its disk or network may be slow. See 'Disk syncs' in the dashboard"

      - alert: SkepSlowCommits
        expr: histogram_quantile(0.99, sum by (le) (rate(skep_raft_commit_seconds_bucket[5m]))) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Commits take more than half a second
          action: "A slow disk can delay every commit. See 'Disk syncs' in the dashboard"

      - alert: SkepManagerDiskFills
        expr: skep_raft_disk_free_bytes < 1e9
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of manager {{ $labels.instance }} is nearly full"
          action: "Free up disk space. The manager rejects changes when less than 128 MB is available"

      - alert: SkepNodeDown
        expr: max by (role, state) (skep_nodes{state="down"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are down ({{ $labels.role }})"
          action: skep node ls

      - alert: SkepDataPathFailed
        expr: max by (node, transport) (skep_node_failed_paths) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot reach {{ $value }} nodes over {{ $labels.transport }}"
          action: skep network doctor

      - alert: SkepNodeOutage
        expr: max by (node, component) (skep_node_outage) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.component }} is unavailable on {{ $labels.node }}"
          action: skep node ls

      - alert: SkepTasksWait
        expr: max(skep_tasks{state="pending"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} tasks have no suitable node"
          action: Run 'skep service ps' to see the reason

      - alert: SkepServiceShort
        expr: max by (service) (skep_service_tasks_desired - skep_service_tasks_running) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} is missing {{ $value }} tasks"
          action: "skep why service/{{ $labels.service }}"

      - alert: SkepAgentWithoutLeader
        expr: skep_worker_session_connected == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The agent on {{ $labels.instance }} has no session with a leader"
          action: Check that the agent can reach the managers' control port

      - alert: SkepNodeDiskFills
        expr: skep_node_disk_warning > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A disk on {{ $labels.instance }} is nearly full"
          action: skep node ls

      - alert: SkepAgentDisk
        expr: increase(skep_worker_save_failures_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "The agent on {{ $labels.instance }} cannot write to its disk"
          action: Check whether the disk is full

      - alert: SkepNetworkNotApplied
        expr: skep_netproxy_apply_errors > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} network changes could not be applied on {{ $labels.instance }}"
          action: skep network doctor

      - alert: SkepNetworkBehind
        expr: scalar(max(skep_netproxy_held_version)) - skep_netproxy_applied_version > 0 and skep_netproxy_manager_connected == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The netproxy on {{ $labels.instance }} is out of date and not connected to a manager"
          action: skep network doctor

      - alert: SkepActorRestarts
        expr: increase(skep_actor_restarts_total[10m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.actor }} on {{ $labels.instance }} crashes repeatedly"
          action: Check the process's log for the cause, and attach it to a bug report

      - alert: SkepStalls
        expr: rate(skep_loop_stall_seconds_total[5m]) > 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The event loop of {{ $labels.job }} on {{ $labels.instance }} is often blocked"
          action: Check whether the machine is overloaded
