# Alerts for operators. Each names a first thing to check.
groups:
  - name: skep
    rules:
      - alert: SkepProcessDown
        expr: up{job=~"skep-.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.instance }} doesn't answer"
          action: "On that node: systemctl status {{ $labels.job }}"

      - alert: SkepCertificateExpires
        expr: skep_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.job }} on {{ $labels.instance }} expires within a week"
          action: "It should have been renewed: look for 'not renewed' in journalctl -u {{ $labels.job }}"

      - alert: SkepNoLeader
        expr: absent(skep_raft_is_leader == 1)
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: No manager leads. Services continue, but nothing can be changed or replaced
          action: Check that a majority of the managers runs, and that they reach each other's Raft port

      - alert: SkepManagerLocked
        expr: skep_manager_locked == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Manager {{ $labels.instance }} has restarted and waits for the unlock key"
          action: "On that machine: skep unlock"

      - alert: SkepManagerBehind
        expr: scalar(max(skep_raft_commit_index)) - skep_raft_applied_index > 1000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Manager {{ $labels.instance }} is behind the others"
          action: "Its disk or its link may be slow: see 'Disk syncs' in the dashboard"

      - alert: SkepSlowCommits
        expr: histogram_quantile(0.99, sum by (le) (rate(skep_raft_commit_seconds_bucket[5m]))) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Commits take more than half a second
          action: "A slow disk may delay all of them: see 'Disk syncs' in the dashboard"

      - alert: SkepManagerDiskFills
        expr: skep_raft_disk_free_bytes < 1e9
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of manager {{ $labels.instance }} is nearly full"
          action: "Below 128 MB it accepts no changes: free some space"

      - alert: SkepNodeDown
        expr: max by (role, state) (skep_nodes{state="down"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are down ({{ $labels.role }})"
          action: skep node ls

      - alert: SkepTasksWait
        expr: max(skep_tasks{state="pending"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} tasks have no suitable node"
          action: skep service ps shows why

      - alert: SkepServiceShort
        expr: max by (service) (skep_service_tasks_desired - skep_service_tasks_running) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} lacks {{ $value }} tasks"
          action: "skep service why {{ $labels.service }}"

      - alert: SkepAgentWithoutLeader
        expr: skep_worker_session_connected == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The agent on {{ $labels.instance }} has no session with a leader"
          action: Check that it reaches the managers' control port

      - alert: SkepNodeDiskFills
        expr: skep_node_disk_warning > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A disk of {{ $labels.instance }} is nearly full"
          action: skep node ls

      - alert: SkepAgentDisk
        expr: increase(skep_worker_save_failures_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "The agent on {{ $labels.instance }} can't write to its disk"
          action: Check whether the disk is full

      - alert: SkepNetworkNotApplied
        expr: skep_netproxy_apply_errors > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} network changes can't be applied on {{ $labels.instance }}"
          action: skep network doctor

      - alert: SkepNetworkBehind
        expr: scalar(max(skep_netproxy_held_version)) - skep_netproxy_applied_version > 0 and skep_netproxy_manager_connected == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The netproxy on {{ $labels.instance }} is connected to no manager and outdated"
          action: skep network doctor

      - alert: SkepActorRestarts
        expr: increase(skep_actor_restarts_total[10m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.actor }} on {{ $labels.instance }} crashes repeatedly"
          action: Its log has the reason; attach it to a bug report

      - alert: SkepStalls
        expr: rate(skep_loop_stall_seconds_total[5m]) > 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The event loop of {{ $labels.job }} on {{ $labels.instance }} is often blocked"
          action: Check whether the machine is overloaded
