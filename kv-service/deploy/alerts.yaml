# Prometheus alerting rules. They assume a scrape job named kvd; docs/monitoring.md shows the scrape config
# and lists the alerts. Each runbook annotation links to a section of docs/troubleshooting.md with steps for
# both kvd run and kvd etcd. If you use kvd etcd, pass --etcdctl to kvctl.
groups:
  - name: kvd
    rules:
      - alert: KvdNodeDown
        expr: up{job="kvd"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} is not responding.
          runbook: troubleshooting.md#a-node-is-down
          remedy: >-
            Start the node and check its log. If its data directory is lost, replace the member.

      # Also fires if every node is down. The threshold of 2 is the quorum for three nodes; use 3 for five
      # nodes.
      - alert: KvdMajorityDown
        expr: (count(up{job="kvd"} == 1) or vector(0)) < 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Too few nodes are up for a quorum ({{ $value }} responding).
          runbook: troubleshooting.md#no-leader
          remedy: >-
            Start the stopped nodes. Use kvd recover only if quorum is permanently lost.

      - alert: KvdNoLeader
        expr: kv_raft_has_leader == 0 and kv_node_is_member == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} has no leader and cannot serve linearizable requests.
          runbook: troubleshooting.md#no-leader
          remedy: >-
            Run kvctl status. If a majority of the nodes are down, start them. Otherwise, check connectivity between
            the peer ports. Use kvd recover only if quorum is permanently lost.

      - alert: KvdManyElections
        expr: increase(kv_raft_leader_changes_total[15m]) > 5
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} has seen {{ $value | printf "%.0f" }} leader changes in 15 minutes.
          runbook: troubleshooting.md#writes-are-slow
          remedy: >-
            Check the network, and whether any node is short of CPU or memory. If latency between nodes exceeds 100
            ms, raise election-timeout on all nodes.

      - alert: KvdMemberSilent
        expr: kv_peer_silent_seconds > 30
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Member {{ $labels.peer }} is not responding to the leader.
          runbook: troubleshooting.md#a-node-is-down
          remedy: >-
            Start the member, or check its connection to the leader. If the member is permanently lost, replace or
            remove it.

      - alert: KvdMemberBehind
        expr: kv_peer_lag_entries > 10000
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Member {{ $labels.peer }} is {{ $value | printf "%.0f" }} entries behind the leader.
          runbook: troubleshooting.md#writes-are-slow
          remedy: >-
            Compare the member's disk, CPU and network performance with the other members'.

      - alert: KvdSlowDisk
        expr: histogram_quantile(0.99, rate(kv_log_sync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: WAL fsync latency (p99) on {{ $labels.instance }} is above 100 ms.
          runbook: troubleshooting.md#writes-are-slow
          remedy: >-
            Move the data directory to a faster or dedicated disk.

      - alert: KvdSlowWrites
        expr: histogram_quantile(0.99, rate(kv_request_seconds_bucket{kind="write"}[5m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Write latency (p99) on {{ $labels.instance }} is above 1 s.
          runbook: troubleshooting.md#writes-are-slow
          remedy: >-
            Find the slowest write stage on the dashboard. The disk stage depends on the leader's disk, the quorum
            stage on the network and the followers' disks, and the other stages on the leader's CPU.

      - alert: KvdStoreAlmostFull
        expr: kv_store_quota_used_bytes / kv_store_quota_bytes > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The store on {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota.
          runbook: troubleshooting.md#the-store-is-full
          remedy: >-
            Delete keys, or give all nodes more memory or a larger quota.

      - alert: KvdNoRoom
        expr: kv_store_lacks_room == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The cluster is rejecting writes because it is out of quota, memory or disk space.
          runbook: troubleshooting.md#the-store-is-full
          remedy: >-
            Delete keys, add disk space or memory, or raise the quota on all nodes. Writes resume automatically once
            there is space.

      # These gauges count roles without naming them, so Prometheus needs no role. Every node reports the same
      # usage, and max turns that into one alert.
      - alert: KvdRoleAlmostFull
        expr: max by (job) (kv_roles_almost_full - kv_roles_full) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Roles that use more than 80% of their byte limit: {{ $value }}."
          runbook: troubleshooting.md#a-role-is-at-its-limit
          remedy: >-
            Find the role with kvctl doctor as root. Have its team delete keys, or raise its limit.

      - alert: KvdRoleFull
        expr: max by (job) (kv_roles_full) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Roles that cannot create keys because of their byte limit: {{ $value }}."
          runbook: troubleshooting.md#a-role-is-at-its-limit
          remedy: >-
            Find the role with kvctl status as root. Have its team delete keys, or raise its limit.

      # A refusal counts for one minute, so a single burst does not fire this alert.
      - alert: KvdRoleThrottled
        expr: max by (job) (kv_roles_throttled) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Roles that keep exceeding their write rate: {{ $value }}."
          runbook: troubleshooting.md#a-role-is-at-its-limit
          remedy: >-
            Find the role with kvctl status as root, and its clients with kvctl top. Slow them down, or raise the
            limit.

      - alert: KvdMemoryTooSmall
        expr: kv_memory_too_small == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} cannot serve keys because the data does not fit in its memory.
          runbook: troubleshooting.md#a-node-has-too-little-memory
          remedy: >-
            Give the node more memory.

      - alert: KvdDiskAlmostFull
        expr: kv_disk_free_bytes < 2 * (kv_store_bytes + kv_store_history_bytes) or kv_disk_free_bytes < 0.1 * kv_disk_size_bytes
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} has only {{ $value | humanize1024 }}B of free disk space.
          runbook: troubleshooting.md#a-disk-is-full
          remedy: >-
            Add disk space, or remove unrelated files. Without space for the next snapshot, the node cannot compact
            its log.

      - alert: KvdDamagedLog
        expr: increase(kv_log_damaged_reads_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} has read corrupt WAL entries from its disk.
          runbook: troubleshooting.md#a-data-folder-is-damaged
          remedy: >-
            The node refetches the entries from the other members. Replace the disk if this alert fires again.

      - alert: KvdMemberLostEntries
        expr: increase(kv_raft_peer_losses_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: Leader {{ $labels.instance }} has detected that a member lost acknowledged entries.
          runbook: troubleshooting.md#a-data-folder-is-damaged
          remedy: >-
            The leader resends the entries and logs the member's name. Check that member's disk.

      - alert: KvdDataDiverged
        expr: kv_state_diverged == 1
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} and another member have different data at the same log index.
          runbook: troubleshooting.md#members-have-different-data
          remedy: >-
            Run kvctl status to see which nodes agree, then replace the member that has diverged.

      - alert: KvdWritesStalled
        expr: kv_writes_stalled == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} has stopped applying its pending entries.
          runbook: troubleshooting.md#a-disk-hangs-or-fails
          remedy: >-
            Check the voters' disks, and that a quorum of voters is running.

      - alert: KvdCopyRefused
        expr: kv_refused_copies > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} is rejecting a process started from a copy of a member's data directory.
          runbook: troubleshooting.md#a-copy-or-a-second-cluster-runs
          remedy: >-
            Run kvctl doctor to find the address of that process, then stop it.

      - alert: KvdSecondCluster
        expr: kv_foreign_callers == 1 or kv_recovered_learner == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Possible split brain. Another cluster expects a member at {{ $labels.instance }}, or was restored or recovered beside it.
          runbook: troubleshooting.md#a-copy-or-a-second-cluster-runs
          remedy: >-
            Run kvctl doctor to identify both clusters. If the node lost its data directory and bootstrapped an empty
            cluster, stop it immediately and replace the member.

      - alert: KvdBackupFailing
        expr: kv_backup_failing == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Continuous backup on {{ $labels.instance }} is failing or more than 30 s behind.
          runbook: troubleshooting.md#the-backup-fails
          remedy: >-
            Run kvctl doctor to see the error, then fix the backup target or give it more space. The backup resumes
            without a restart.

      - alert: KvdBackupWarning
        expr: kv_backup_warning == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The backup target for {{ $labels.instance }} has lost or damaged objects, data from another cluster, clock skew, or old objects that are not being deleted.
          runbook: troubleshooting.md#the-backup-fails
          remedy: >-
            Run kvctl doctor to see the cause and the fix.

      - alert: KvdBackupOnSomeNodes
        expr: kv_backup_enabled == 0 and on (job) max by (job) (kv_backup_enabled) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} has no backup target, so continuous backup stops whenever it is the leader.
          runbook: troubleshooting.md#the-backup-fails
          remedy: >-
            Restart the node with the same backup-to setting as the other nodes.

      - alert: KvdCertificateExpires
        expr: >-
          kv_certificate_expiry_timestamp_seconds - time() < 30 * 86400
          or kv_client_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels:
          severity: warning
        annotations:
          summary: A certificate in use on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          runbook: troubleshooting.md#a-certificate-or-an-authority-has-expired
          remedy: >-
            Run kvctl doctor to find the file, and replace it with a renewed certificate. No restart is needed.
