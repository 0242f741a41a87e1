# Alert rules for Quicraft. Add this file to `rule_files` in the Prometheus configuration.
# The `runbook` annotation is the path of the alert's runbook in the Quicraft repository.
groups:
  - name: quicraft
    rules:
      # This does not use `up`, because service discovery removes the targets of deleted pods.
      - alert: ClusterDown
        expr: |
          group by (namespace, job) (last_over_time(quicraft_has_leader[1d]))
          unless group by (namespace, job) (quicraft_has_leader)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "no node of {{ $labels.job }} reports metrics"
          description: "All nodes are down, or Prometheus cannot reach them."
          runbook: docs/alerts/ClusterDown.md

      - alert: NoLeader
        expr: quicraft_has_leader == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no leader"
          description: "Writes and linearizable reads fail on this node. A quorum of voters must be up and able to reach each other."
          runbook: docs/alerts/NoLeader.md

      - alert: MemberDown
        expr: max by (namespace, job, peer) (quicraft_peer_connected) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.peer }} is unreachable from all nodes of {{ $labels.job }}"
          description: "The node is down or partitioned. The cluster stays available as long as it has a quorum."
          runbook: docs/alerts/MemberDown.md

      - alert: NoFailureTolerance
        expr: (quicraft_failure_tolerance == 0) and ignoring (kind) (quicraft_members{kind="voter"} > 2)
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "the next failure will block writes to {{ $labels.job }}"
          description: "Only the minimum number of voters needed for a quorum is up."
          runbook: docs/alerts/NoFailureTolerance.md

      - alert: DiskHung
        expr: quicraft_wal_sync_in_progress_seconds > 5
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "the disk of {{ $labels.instance }} has been hung for {{ $value | humanizeDuration }}"
          description: "The node acknowledges no writes. Writes are blocked unless the other voters form a quorum."
          runbook: docs/alerts/DiskHung.md

      - alert: SlowDisk
        expr: |
          histogram_quantile(0.99, sum by (namespace, job, instance, le) (rate(quicraft_wal_sync_duration_seconds_bucket[5m]))) > 0.1
          or quicraft_wal_sync_in_progress_seconds > 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "slow disk on {{ $labels.instance }}: p99 fsync latency is {{ $value | humanizeDuration }}"
          description: "A write needs a quorum of disks, so one slow disk removes the safety margin and a second may slow down every write."
          runbook: docs/alerts/SlowDisk.md

      - alert: LeaderFlapping
        expr: max by (namespace, job) (increase(quicraft_leader_changes_total[15m])) >= 4
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} had {{ $value | humanize }} leader changes in 15 minutes"
          description: "Writes pause briefly at each leader change. A disk, a CPU or the network is intermittently too slow."
          runbook: docs/alerts/LeaderFlapping.md

      - alert: Lag
        # A busy cluster always has many entries in flight, so ignore a lag of less than 5 s of
        # writes.
        expr: |
          quicraft_peer_lag_entries > 10000
          unless quicraft_peer_lag_entries < on (namespace, job, instance) group_left () 5 * rate(quicraft_commit_index[5m])
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.peer }} is {{ $value | humanize }} entries behind the leader"
          description: "The node is not keeping up with the leader. Until it catches up, it provides no fault tolerance."
          runbook: docs/alerts/Lag.md

      - alert: StoreNearlyFull
        expr: (quicraft_store_bytes - quicraft_store_discardable_bytes) / quicraft_store_max_bytes > 0.85
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "the store on {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
          description: "Once it is full, writes that add data are rejected. Reads and deletes still succeed."
          runbook: docs/alerts/StoreNearlyFull.md

      - alert: DiskNearlyFull
        expr: |
          quicraft_disk_free_bytes / quicraft_disk_size_bytes < 0.1
          or ignoring (room) quicraft_disk_room{room="ample"} == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "the disk on {{ $labels.instance }} is nearly full"
          description: "Once it is full, writes that add data are rejected until space is freed."
          runbook: docs/alerts/DiskNearlyFull.md

      - alert: Corruption
        expr: quicraft_state_mismatches_total > 0
        labels:
          severity: critical
        annotations:
          summary: "the data on {{ $labels.instance }} has diverged from another node"
          description: "A node that diverges from the majority shuts down. Keep copies of all data directories."
          runbook: docs/alerts/Corruption.md

      # A certificate that the node renews itself counts only once its renewal is 5 minutes late.
      - alert: CertificateExpiry
        expr: >-
          quicraft_certificate_expiry_timestamp_seconds - time() < 21 * 86400
          unless quicraft_certificate_renewal_timestamp_seconds > time() - 300
        labels:
          severity: warning
        annotations:
          summary: "a certificate ({{ $labels.subject }}) on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Once the certificate expires, new connections fail and the node is isolated from the cluster."
          runbook: docs/alerts/CertificateExpiry.md

      - alert: CertificateExpiry
        expr: >-
          quicraft_certificate_expiry_timestamp_seconds - time() < 3 * 86400
          unless quicraft_certificate_renewal_timestamp_seconds > time() - 300
        labels:
          severity: critical
        annotations:
          summary: "a certificate ({{ $labels.subject }}) on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Once the certificate expires, new connections fail and the node is isolated from the cluster."
          runbook: docs/alerts/CertificateExpiry.md

      # The series exists only for a client that uses a certificate whose renewal is overdue.
      - alert: ClientCertificateExpiry
        expr: min by (namespace, job, client) (quicraft_client_certificate_expiry_timestamp_seconds)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "client {{ $labels.client }} is not renewing its certificate, which is valid until {{ $value | humanizeTimestamp }}"
          description: "Once the certificate expires, the client cannot connect."
          runbook: docs/alerts/ClientCertificateExpiry.md

      - alert: SlowRequests
        expr: histogram_quantile(0.99, sum by (namespace, job, instance, op, le) (rate(quicraft_request_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "p99 {{ $labels.op }} latency is {{ $value | humanizeDuration }} on {{ $labels.instance }}"
          description: "The disk, the network or the CPU is too slow for the load."
          runbook: docs/alerts/SlowRequests.md

      - alert: WatchSlow
        expr: increase(quicraft_watches_compacted_total[15m]) > 10
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize }} watches on {{ $labels.instance }} fell behind history compaction in 15 minutes"
          description: "The clients read too slowly for the retained history, and must resynchronize from the current state."
          runbook: docs/alerts/WatchSlow.md

      - alert: VersionSkew
        expr: count by (namespace, job) (count by (namespace, job, version, commit) (quicraft_build_info)) > 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "the nodes of {{ $labels.job }} run {{ $value }} different versions"
          description: "A rolling upgrade was started but not completed."
          runbook: docs/alerts/VersionSkew.md

      - alert: BackupFailing
        expr: max by (namespace, job) (quicraft_finding{name=~"archive_behind|backup_overdue|backup_target_unusable|backups_suspended"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the backups of {{ $labels.job }} are failing"
          description: "Recent writes are not archived, a full backup is overdue, or a node cannot use the target."
          runbook: docs/alerts/BackupFailing.md

      # The listed findings have a critical alert of their own.
      - alert: HealthFinding
        expr: |
          max by (namespace, job, name) (quicraft_finding_severity{
            severity="bad",
            name!~"majority_down|no_leader|cut_off|disk_hung"
          })
        for: 45s
        labels:
          severity: critical
        annotations:
          summary: "writes to {{ $labels.job }} are failing or at risk: {{ $labels.name }}"
          description: "Run `quicraft status` for the affected members and the next step."
          runbook: docs/alerts/HealthFinding.md

      # This covers every finding that is not listed: the listed ones need no action, or have an
      # alert of their own.
      - alert: HealthFinding
        expr: |
          max by (namespace, job, name) (quicraft_finding{
            name!~"healthy|backups|catching_up|turned_away|tcp_fallback",
            name!~"open_port|volatile_data|slow_disk|slow_cpu|slow_network",
            name!~"archive_behind|backup_overdue|backup_target_unusable|backups_suspended",
            name!~"certificate_expiring|certificate_expired|client_certificate_expiring",
            name!~"majority_down|voter_down|no_leader|no_reserve|disk_hung|disk_nearly_full"
          }) == 1
          unless on (namespace, job, name) quicraft_finding_severity{severity="bad"}
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} reports {{ $labels.name }}"
          description: "Run `quicraft status` for the affected members and the next step."
          runbook: docs/alerts/HealthFinding.md
