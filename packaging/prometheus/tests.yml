# Tests the alert rules with synthetic series: promtool test rules tests.yml
rule_files:
  - quicraft.rules.yml

evaluation_interval: 1m

tests:
  - name: all nodes of one cluster are down
    interval: 1m
    input_series:
      - series: quicraft_has_leader{job="quicraft", instance="n1"}
        values: "1 stale"
      - series: quicraft_has_leader{job="quicraft", instance="n2"}
        values: "1x5 stale"
      - series: quicraft_has_leader{job="other", instance="n1"}
        values: "1x10"
    alert_rule_test:
      - alertname: ClusterDown
        eval_time: 5m
        exp_alerts: []
      - alertname: ClusterDown
        eval_time: 9m
        exp_alerts:
          - exp_labels: {job: quicraft, severity: critical}
            exp_annotations:
              summary: no node of quicraft reports metrics
              description: All nodes are down, or Prometheus cannot reach them.
              runbook: docs/alerts/ClusterDown.md

  - name: no leader
    interval: 1m
    input_series:
      - series: quicraft_has_leader{job="quicraft", instance="n1"}
        values: "1 1 0 0 0 1"
      - series: quicraft_has_leader{job="quicraft", instance="n2"}
        values: "1 1 1 1 1 1"
    alert_rule_test:
      - alertname: NoLeader
        eval_time: 2m
        exp_alerts: []
      - alertname: NoLeader
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: quicraft, instance: n1, severity: critical}
            exp_annotations:
              summary: n1 has no leader
              description: Writes and linearizable reads fail on this node. A quorum of voters must be up and able to reach each other.
              runbook: docs/alerts/NoLeader.md
      - alertname: NoLeader
        eval_time: 5m
        exp_alerts: []

  - name: a node is down, and no further failure can be tolerated
    interval: 1m
    input_series:
      - series: quicraft_peer_connected{job="quicraft", instance="n1", peer="n3"}
        values: "1 0x20"
      # MemberDown does not fire while at least one node can reach the peer.
      - series: quicraft_peer_connected{job="quicraft", instance="n1", peer="n2"}
        values: "0x20"
      - series: quicraft_peer_connected{job="quicraft", instance="n3", peer="n2"}
        values: "1x20"
      - series: quicraft_failure_tolerance{job="quicraft", instance="n1"}
        values: "1 0x20"
      - series: quicraft_members{job="quicraft", instance="n1", kind="voter"}
        values: "3x20"
      # A single-node cluster never tolerates a failure, so it does not alert.
      - series: quicraft_failure_tolerance{job="alone", instance="a1"}
        values: "0x20"
      - series: quicraft_members{job="alone", instance="a1", kind="voter"}
        values: "1x20"
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 5m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - labels: ALERTS{alertname="MemberDown", alertstate="firing", job="quicraft", peer="n3", severity="warning"}
            value: 1
          - labels: ALERTS{alertname="NoFailureTolerance", alertstate="firing", job="quicraft", instance="n1", severity="critical"}
            value: 1

  - name: a slow disk and a hung disk
    interval: 1m
    input_series:
      # Of 100 fsyncs per minute, 90 take up to 2 ms, and 10 up to 512 ms.
      - series: quicraft_wal_sync_duration_seconds_bucket{job="quicraft", instance="n1", le="0.002"}
        values: "0+90x20"
      - series: quicraft_wal_sync_duration_seconds_bucket{job="quicraft", instance="n1", le="0.256"}
        values: "0+90x20"
      - series: quicraft_wal_sync_duration_seconds_bucket{job="quicraft", instance="n1", le="0.512"}
        values: "0+100x20"
      - series: quicraft_wal_sync_duration_seconds_bucket{job="quicraft", instance="n1", le="+Inf"}
        values: "0+100x20"
      # A fast disk.
      - series: quicraft_wal_sync_duration_seconds_bucket{job="quicraft", instance="n2", le="0.002"}
        values: "0+100x20"
      - series: quicraft_wal_sync_duration_seconds_bucket{job="quicraft", instance="n2", le="+Inf"}
        values: "0+100x20"
      - series: quicraft_wal_sync_in_progress_seconds{job="quicraft", instance="n3"}
        values: "0 10+60x20"
    promql_expr_test:
      - expr: ALERTS{alertname="DiskHung", alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - labels: ALERTS{alertname="DiskHung", alertstate="firing", job="quicraft", instance="n3", severity="critical"}
            value: 1
      - expr: ALERTS{alertname="SlowDisk", alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - labels: ALERTS{alertname="SlowDisk", alertstate="firing", job="quicraft", instance="n1", severity="warning"}
            value: 1
          - labels: ALERTS{alertname="SlowDisk", alertstate="firing", job="quicraft", instance="n3", severity="warning"}
            value: 1

  - name: the store and the disk are nearly full
    interval: 1m
    input_series:
      - series: quicraft_store_bytes{job="quicraft", instance="n1"}
        values: "95x25"
      - series: quicraft_store_discardable_bytes{job="quicraft", instance="n1"}
        values: "15x5 5x20"
      - series: quicraft_store_max_bytes{job="quicraft", instance="n1"}
        values: "100x25"
      - series: quicraft_disk_free_bytes{job="quicraft", instance="n1"}
        values: "50x5 5x20"
      - series: quicraft_disk_size_bytes{job="quicraft", instance="n1"}
        values: "100x25"
      # Both full-disk conditions together raise only one alert.
      - series: quicraft_disk_room{job="quicraft", instance="n1", room="ample"}
        values: "1x5 0x20"
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 5m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: ALERTS{alertname="DiskNearlyFull", alertstate="firing", job="quicraft", instance="n1", severity="critical"}
            value: 1
          - labels: ALERTS{alertname="StoreNearlyFull", alertstate="firing", job="quicraft", instance="n1", severity="warning"}
            value: 1

  - name: a certificate is about to expire
    interval: 1m
    input_series:
      # Test time starts at the Unix epoch: one certificate expires in 10 days, the other in 100.
      - series: quicraft_certificate_expiry_timestamp_seconds{job="quicraft", instance="n1", subject="node"}
        values: "864000x5"
      - series: quicraft_certificate_expiry_timestamp_seconds{job="quicraft", instance="n1", subject="authority"}
        values: "8640000x5"
    alert_rule_test:
      - alertname: CertificateExpiry
        eval_time: 0m
        exp_alerts:
          - exp_labels: {job: quicraft, instance: n1, subject: node, severity: warning}
            exp_annotations:
              summary: a certificate (node) on n1 expires in 10d 0h 0m 0s
              description: Once the certificate expires, new connections fail and the node is isolated from the cluster.
              runbook: docs/alerts/CertificateExpiry.md

  - name: a short-lived certificate that is renewed, and one whose renewal fails
    interval: 1m
    input_series:
      # Both are valid for an hour. n1 renews its certificate after 36 minutes.
      - series: quicraft_certificate_expiry_timestamp_seconds{job="quicraft", instance="n1", subject="node"}
        values: "3600x36 5760x20"
      - series: quicraft_certificate_renewal_timestamp_seconds{job="quicraft", instance="n1", subject="node"}
        values: "2160x36 4320x20"
      - series: quicraft_certificate_expiry_timestamp_seconds{job="quicraft", instance="n2", subject="node"}
        values: "3600x56"
      - series: quicraft_certificate_renewal_timestamp_seconds{job="quicraft", instance="n2", subject="node"}
        values: "2160x56"
    promql_expr_test:
      - expr: ALERTS{alertname="CertificateExpiry"}
        eval_time: 37m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="CertificateExpiry"})
        eval_time: 45m
        exp_samples:
          - labels: '{instance="n2"}'
            value: 2

  - name: a client that does not renew its certificate is reported once for all nodes
    interval: 1m
    input_series:
      - series: quicraft_client_certificate_expiry_timestamp_seconds{job="quicraft", instance="n1", client="billing"}
        values: "864000x5 stale"
      - series: quicraft_client_certificate_expiry_timestamp_seconds{job="quicraft", instance="n2", client="billing"}
        values: "864000x5 stale"
    alert_rule_test:
      - alertname: ClientCertificateExpiry
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: quicraft, client: billing, severity: warning}
            exp_annotations:
              summary: client billing is not renewing its certificate, which is valid until 1970-01-11 00:00:00 +0000 UTC
              description: Once the certificate expires, the client cannot connect.
              runbook: docs/alerts/ClientCertificateExpiry.md
      - alertname: ClientCertificateExpiry
        eval_time: 7m
        exp_alerts: []

  - name: a node that falls behind a busy cluster, and one that keeps up
    interval: 1m
    input_series:
      # 100,000 writes per second.
      - series: quicraft_commit_index{job="quicraft", instance="n1"}
        values: "0+6000000x30"
      - series: quicraft_peer_lag_entries{job="quicraft", instance="n1", peer="n2"}
        values: "60000x30"
      - series: quicraft_peer_lag_entries{job="quicraft", instance="n1", peer="n3"}
        values: "0+6000000x30"
      # Writes have stopped, but one node is still behind.
      - series: quicraft_commit_index{job="quiet", instance="q1"}
        values: "6000000x30"
      - series: quicraft_peer_lag_entries{job="quiet", instance="q1", peer="q2"}
        values: "60000x30"
      - series: quicraft_peer_lag_entries{job="quiet", instance="q1", peer="q3"}
        values: "60x30"
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25m
        exp_samples:
          - labels: ALERTS{alertname="Lag", alertstate="firing", job="quicraft", instance="n1", peer="n3", severity="warning"}
            value: 1
          - labels: ALERTS{alertname="Lag", alertstate="firing", job="quiet", instance="q1", peer="q2", severity="warning"}
            value: 1

  - name: leader changes, compacted watches, version skew and diverged data
    interval: 1m
    input_series:
      - series: quicraft_leader_changes_total{job="quicraft", instance="n1"}
        values: "0+1x70"
      - series: quicraft_watches_compacted_total{job="quicraft", instance="n1"}
        values: "0+2x70"
      - series: quicraft_build_info{job="quicraft", instance="n1", version="0.1.0", commit="1111111"}
        values: "1x70"
      - series: quicraft_build_info{job="quicraft", instance="n2", version="0.1.0", commit="2222222"}
        values: "1x70"
      - series: quicraft_state_mismatches_total{job="quicraft", instance="n1"}
        values: "0x60 1x10"
      - series: quicraft_peer_lag_entries{job="quicraft", instance="n1", peer="n2"}
        values: "20000x70"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="Corruption"}', value: 1}
          - {labels: '{alertname="Lag"}', value: 1}
          - {labels: '{alertname="LeaderFlapping"}', value: 1}
          - {labels: '{alertname="VersionSkew"}', value: 1}
          - {labels: '{alertname="WatchSlow"}', value: 1}

  - name: failing backups, but not the old backup of an idle cluster
    interval: 1m
    input_series:
      - series: quicraft_finding{job="quicraft", instance="n1", name="archive_behind"}
        values: "0 1x10"
      - series: quicraft_finding{job="idle", instance="i1", name="backups"}
        values: "1x11"
      - series: quicraft_backup_age_seconds{job="idle", instance="i1"}
        values: "864000+60x11"
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="BackupFailing", job="quicraft"}', value: 1}

  - name: findings alert, and a healthy namespace does not hide another one
    interval: 1m
    input_series:
      - series: quicraft_finding{namespace="a", job="quicraft", name="backup_target_unusable"}
        values: "1x15"
      - series: quicraft_finding{namespace="a", job="quicraft", name="split_brain"}
        values: "1x15"
      - series: quicraft_peer_connected{namespace="a", job="quicraft", peer="n2"}
        values: "0x15"
      - series: quicraft_finding{namespace="b", job="quicraft", name="healthy"}
        values: "1x15"
      - series: quicraft_peer_connected{namespace="b", job="quicraft", peer="n2"}
        values: "1x15"
    promql_expr_test:
      - expr: count by (alertname, namespace) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="BackupFailing", namespace="a"}', value: 1}
          - {labels: '{alertname="HealthFinding", namespace="a"}', value: 1}
          - {labels: '{alertname="MemberDown", namespace="a"}', value: 1}

  - name: rejected writes are critical within two minutes, and notices raise no alert
    interval: 15s
    input_series:
      - series: quicraft_finding{namespace="a", job="quicraft", name="store_full"}
        values: "1x60"
      - series: quicraft_finding_severity{namespace="a", job="quicraft", name="store_full", severity="bad"}
        values: "1x60"
      - series: quicraft_finding{namespace="b", job="quicraft", name="open_port"}
        values: "1x60"
      - series: quicraft_finding{namespace="b", job="quicraft", name="volatile_data"}
        values: "1x60"
      - series: quicraft_finding{namespace="b", job="quicraft", name="catching_up"}
        values: "1x60"
      - series: quicraft_finding_severity{namespace="b", job="quicraft", name="open_port", severity="notice"}
        values: "1x60"
    promql_expr_test:
      - expr: count by (name, namespace, severity) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{name="store_full", namespace="a", severity="critical"}', value: 1}
      - expr: count by (name, namespace, severity) (ALERTS{alertstate="firing"})
        eval_time: 14m
        exp_samples:
          - {labels: '{name="store_full", namespace="a", severity="critical"}', value: 1}
