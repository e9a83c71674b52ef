# Alerts for Prometheus. The rules expect that the scrape job of the nodes is called kvd.
# docs/monitoring.md lists the alerts, and shows how Prometheus finds the nodes.
# The annotation runbook names the case in docs/troubleshooting.md, with the steps for kvd run and kvd etcd.
# Under kvd etcd, run kvctl with --etcdctl.
groups:
  - name: kvd
    rules:
      - alert: KvdNodeDown
        expr: up{job="kvd"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} does not answer.
          runbook: troubleshooting.md#a-node-is-down
          remedy: >-
            Start the node, and read its log. If its data folder is lost, replace the member.

      # This alert also fires if no node answers. The number is the majority of three nodes. For five
      # nodes, use 3.
      - alert: KvdMajorityDown
        expr: (count(up{job="kvd"} == 1) or vector(0)) < 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The number of nodes that answer is {{ $value }}, which is less than a majority.
          runbook: troubleshooting.md#no-leader
          remedy: >-
            Start the nodes. Use kvd recover only if a majority is lost permanently.

      - alert: KvdNoLeader
        expr: kv_raft_has_leader == 0 and kv_node_is_member == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} has no leader, so it serves no linearizable requests.
          runbook: troubleshooting.md#no-leader
          remedy: >-
            Run kvctl status. If a majority of the nodes is down, start these nodes. Otherwise, check the network
            between the peer ports. Use kvd recover only if a majority is lost permanently.

      - alert: KvdManyElections
        expr: increase(kv_raft_leader_changes_total[15m]) > 5
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} has seen {{ $value | printf "%.0f" }} new leaders in 15 minutes.
          runbook: troubleshooting.md#writes-are-slow
          remedy: >-
            Check the network, and whether the processor or the memory of a node is exhausted. If messages between the
            nodes need more than 100 ms, use a longer election-timeout on all nodes.

      - alert: KvdMemberSilent
        expr: kv_peer_silent_seconds > 30
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Member {{ $labels.peer }} does not answer the leader.
          runbook: troubleshooting.md#a-node-is-down
          remedy: >-
            Start the member, or check the network between it and the leader. If the member is lost permanently, replace
            or remove it.

      - alert: KvdMemberBehind
        expr: kv_peer_lag_entries > 10000
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Member {{ $labels.peer }} is {{ $value | printf "%.0f" }} entries behind the leader.
          runbook: troubleshooting.md#writes-are-slow
          remedy: >-
            Compare the disk, the processor and the network of the member with those of the other members.

      - alert: KvdSlowDisk
        expr: histogram_quantile(0.99, rate(kv_log_sync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} needs more than 100 ms to sync the log.
          runbook: troubleshooting.md#writes-are-slow
          remedy: >-
            Move the data folder to a faster disk, or to a disk that no other program uses.

      - alert: KvdSlowWrites
        expr: histogram_quantile(0.99, rate(kv_request_seconds_bucket{kind="write"}[5m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Writes on {{ $labels.instance }} take more than 1 s.
          runbook: troubleshooting.md#writes-are-slow
          remedy: >-
            Find the slow stage of the writes in the dashboard. The stage disk depends on the disk of the leader, and the
            stage quorum on the network and the other disks. The other stages depend on the processor of the leader.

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
          summary: The cluster refuses writes, because the store, the memory or the disks are full.
          runbook: troubleshooting.md#the-store-is-full
          remedy: >-
            Delete keys, add disk space or memory, or use a larger quota on all nodes. The cluster then accepts writes again
            without a restart.

      - alert: KvdMemoryTooSmall
        expr: kv_memory_too_small == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The data does not fit into the memory of {{ $labels.instance }}, so that node serves no keys.
          runbook: troubleshooting.md#a-node-has-too-little-memory
          remedy: >-
            Give the node more memory.

      - alert: KvdDiskAlmostFull
        expr: kv_disk_free_bytes < 2 * (kv_store_bytes + kv_store_history_bytes) or kv_disk_free_bytes < 0.1 * kv_disk_size_bytes
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} has only {{ $value | humanize1024 }}B of free space.
          runbook: troubleshooting.md#a-disk-is-full
          remedy: >-
            Add disk space, or remove the files of other programs. Without space for the next snapshot, the node cannot
            shorten its log.

      - alert: KvdDamagedLog
        expr: increase(kv_log_damaged_reads_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} has damaged entries of the log.
          runbook: troubleshooting.md#a-data-folder-is-damaged
          remedy: >-
            The node fetches the entries from the other members. Replace the disk if this alert returns.

      - alert: KvdMemberLostEntries
        expr: increase(kv_raft_peer_losses_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: The leader {{ $labels.instance }} has found that a member lacks acknowledged entries.
          runbook: troubleshooting.md#a-data-folder-is-damaged
          remedy: >-
            The leader sends the entries again, and its log names the member. Check the disk of that member.

      - alert: KvdDataDiverged
        expr: kv_state_diverged == 1
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} and another member have different data after the same log entry.
          runbook: troubleshooting.md#members-have-different-data
          remedy: >-
            Run kvctl status, which names the nodes with each state. Then replace the member whose state differs from that
            of the others.

      - alert: KvdWritesStalled
        expr: kv_writes_stalled == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} applies none of its pending entries.
          runbook: troubleshooting.md#a-disk-hangs-or-fails
          remedy: >-
            Check the disks of the voters, and that a majority of them runs.

      - alert: KvdCopyRefused
        expr: kv_refused_copies > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} refuses a process that runs with a copy of a member's data folder.
          runbook: troubleshooting.md#a-copy-or-a-second-cluster-runs
          remedy: >-
            Run kvctl doctor, which names the address of the copy. Stop the copy.

      - alert: KvdSecondCluster
        expr: kv_foreign_callers == 1 or kv_recovered_learner == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Another cluster expects a member at the address of {{ $labels.instance }}, or comes from one of its learners.
          runbook: troubleshooting.md#a-copy-or-a-second-cluster-runs
          remedy: >-
            Run kvctl doctor, which names both clusters. If the node has lost its data folder and has created an empty
            cluster, stop it at once, and replace the member.

      - alert: KvdBackupFailing
        expr: kv_backup_failing == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The continuous backup of {{ $labels.instance }} fails, or is more than 30 s behind.
          runbook: troubleshooting.md#the-backup-fails
          remedy: >-
            Run kvctl doctor, which shows the error. Repair the target, or give it more space. The backup then continues
            without a restart.

      - alert: KvdBackupWarning
        expr: kv_backup_warning == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The target of {{ $labels.instance }} has another cluster or clock than expected, or keeps old objects.
          runbook: troubleshooting.md#the-backup-fails
          remedy: >-
            Run kvctl doctor, which shows the cause and the remedy.

      - alert: KvdBackupOnSomeNodes
        expr: kv_backup_enabled == 0 and on (job) max by (job) (kv_backup_enabled) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} has no target, so the continuous backup stops while it leads.
          runbook: troubleshooting.md#the-backup-fails
          remedy: >-
            Restart the node with the backup-to of the other nodes.

      - alert: KvdCertificateExpires
        expr: kv_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels:
          severity: warning
        annotations:
          summary: A certificate or an authority of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          runbook: troubleshooting.md#a-certificate-or-an-authority-has-expired
          remedy: >-
            Run kvctl doctor, which names the file. Renew the certificate, and replace the file. The node needs no restart.
