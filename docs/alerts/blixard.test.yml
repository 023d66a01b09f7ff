# Run with: promtool test rules docs/alerts/blixard.test.yml
# Each rule's input is healthy for 30 minutes, and then unhealthy.
rule_files: [blixard.yml]
tests:
  - name: BlixardDown
    interval: 1m
    input_series:
      - { series: 'up{job="blixard",instance="n1"}', values: 1x30 0x40 }
    alert_rule_test:
      - { alertname: BlixardDown, eval_time: 32m, exp_alerts: [] }
      - alertname: BlixardDown
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: page, instance: n1 }
            exp_annotations:
              summary: "Prometheus cannot scrape n1. Check blixardd, its certificate and the token."
              runbook: docs/guides/monitoring.md

  - name: BlixardNoQuorum
    interval: 1m
    input_series:
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x30 0x40 }
    alert_rule_test:
      - { alertname: BlixardNoQuorum, eval_time: 31m, exp_alerts: [] }
      - alertname: BlixardNoQuorum
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: page, instance: n1 }
            exp_annotations:
              summary: "n1 cannot reach a majority of the voters."
              runbook: docs/runbooks/no-quorum.md

  - name: BlixardFrequentElections
    interval: 1m
    input_series:
      - { series: 'blixard_raft_term{job="blixard",instance="n1"}', values: 1x30 1+1x40 }
    alert_rule_test:
      - { alertname: BlixardFrequentElections, eval_time: 35m, exp_alerts: [] }
      - alertname: BlixardFrequentElections
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket }
            exp_annotations:
              summary: "The cluster keeps electing leaders. Check the voters' network, disk latency and CPU load."
              runbook: docs/runbooks/no-quorum.md

  - name: BlixardRaftApplyLag
    interval: 1m
    input_series:
      - { series: 'blixard_raft_log_index{job="blixard",instance="n1"}', values: 1001x30 1002x40 }
      - { series: 'blixard_raft_applied_index{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardRaftApplyLag, eval_time: 35m, exp_alerts: [] }
      - alertname: BlixardRaftApplyLag
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket, instance: n1 }
            exp_annotations:
              summary: "n1 is behind in applying the Raft log. Check its disk and CPU load."
              runbook: docs/guides/monitoring.md

  - name: BlixardNodeLost
    interval: 1m
    input_series:
      - { series: 'blixard_node_up{job="blixard",instance="n1",node="n2"}', values: 1x30 0x40 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardNodeLost, eval_time: 32m, exp_alerts: [] }
      - alertname: BlixardNodeLost
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: page, node: n2 }
            exp_annotations:
              summary: "Node n2 is lost. Start it, or run `blixard cluster remove`."
              runbook: docs/guides/cluster.md

  - name: BlixardNodeBroken
    interval: 1m
    input_series:
      - { series: 'blixard_node_condition{job="blixard",instance="n1",node="n2",condition="cache_failed"}', values: 0x30 1x40 }
      - { series: 'blixard_node_condition{job="blixard",instance="n1",node="n2",condition="data_disk_full"}', values: 0x71 }
      - { series: 'blixard_node_condition{job="blixard",instance="n1",node="n2",condition="glidefs_down"}', values: 1x71 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardNodeBroken, eval_time: 32m, exp_alerts: [] }
      - alertname: BlixardNodeBroken
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: page, node: n2, condition: cache_failed }
            exp_annotations:
              summary: "Node n2 reports cache_failed. See `blixard doctor`."
              runbook: docs/runbooks/node-condition.md

  - name: BlixardFailoverWaiting
    interval: 1m
    input_series:
      - { series: 'blixard_failovers_waiting{job="blixard",instance="n1"}', values: 0x30 2x40 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardFailoverWaiting, eval_time: 32m, exp_alerts: [] }
      - alertname: BlixardFailoverWaiting
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: page }
            exp_annotations:
              summary: "VMs are down and wait for a failed node. Bring it back, or run `blixard vm failover`."
              runbook: docs/guides/cluster.md

  - name: BlixardSalvagePending
    interval: 1m
    input_series:
      - { series: 'blixard_salvage_items{job="blixard",instance="n1"}', values: 0x30 1x40 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardSalvagePending, eval_time: 40m, exp_alerts: [] }
      - alertname: BlixardSalvagePending
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket }
            exp_annotations:
              summary: "A failover may have left writes behind. See `blixard salvage list`."
              runbook: docs/runbooks/export-fenced.md

  - name: BlixardNodeMemoryFull
    interval: 1m
    input_series:
      - { series: 'blixard_node_reserved_memory_bytes{job="blixard",instance="n1",node="n2"}', values: 90x30 91x40 }
      - { series: 'blixard_node_memory_bytes{job="blixard",instance="n1",node="n2"}', values: 100x71 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardNodeMemoryFull, eval_time: 45m, exp_alerts: [] }
      - alertname: BlixardNodeMemoryFull
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket, node: n2 }
            exp_annotations:
              summary: "Over 90% of the memory of node n2 is reserved. Migrate VMs or add a node."
              runbook: docs/guides/cluster.md

  - name: BlixardGlidefsDown
    interval: 1m
    input_series:
      - { series: 'blixard_glidefs_up{job="blixard",instance="n1"}', values: 1x30 0x40 }
    alert_rule_test:
      - { alertname: BlixardGlidefsDown, eval_time: 32m, exp_alerts: [] }
      - alertname: BlixardGlidefsDown
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: page, instance: n1 }
            exp_annotations:
              summary: "GlideFS on n1 does not respond. See glidefs.log in the data directory."
              runbook: docs/runbooks/README.md

  - name: BlixardVmsNotStarting
    interval: 1m
    input_series:
      - { series: 'blixard_vms{job="blixard",instance="n1",phase="failed"}', values: 0x30 1x40 }
      - { series: 'blixard_vms{job="blixard",instance="n1",phase="asleep"}', values: 5x71 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardVmsNotStarting, eval_time: 40m, exp_alerts: [] }
      - alertname: BlixardVmsNotStarting
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket, phase: failed }
            exp_annotations:
              summary: "VMs remain in phase failed. See `blixard vm list` and `blixard describe`."
              runbook: docs/guides/vms.md

  - name: BlixardSlowWakes
    interval: 1m
    input_series:
      - { series: 'blixard_vm_start_seconds_bucket{job="blixard",instance="n1",kind="wake",le="8.192"}', values: 0+1x30 30x40 }
      - { series: 'blixard_vm_start_seconds_bucket{job="blixard",instance="n1",kind="wake",le="16.384"}', values: 0+1x30 31+1x40 }
      - { series: 'blixard_vm_start_seconds_bucket{job="blixard",instance="n1",kind="wake",le="+Inf"}', values: 0+1x30 31+1x40 }
    alert_rule_test:
      - { alertname: BlixardSlowWakes, eval_time: 45m, exp_alerts: [] }
      - alertname: BlixardSlowWakes
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket }
            exp_annotations:
              summary: "Wakes are slow. Check cache warmth and the store's latency."
              runbook: docs/guides/monitoring.md

  - name: BlixardMigrationsFailing
    interval: 1m
    input_series:
      - { series: 'blixard_migration_failures_total{job="blixard",instance="n1"}', values: 9x30 9+1x40 }
    alert_rule_test:
      - { alertname: BlixardMigrationsFailing, eval_time: 35m, exp_alerts: [] }
      - alertname: BlixardMigrationsFailing
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket, instance: n1 }
            exp_annotations:
              summary: "Migrations from n1 keep failing. See `blixard events`."
              runbook: docs/guides/cluster.md

  - name: BlixardDeploymentDegraded
    interval: 1m
    input_series:
      - { series: 'blixard_deployment_replicas{job="blixard",instance="n1",deployment="web"}', values: 3x71 }
      - { series: 'blixard_deployment_ready_replicas{job="blixard",instance="n1",deployment="web"}', values: 3x30 2x40 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardDeploymentDegraded, eval_time: 40m, exp_alerts: [] }
      - alertname: BlixardDeploymentDegraded
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: page, deployment: web }
            exp_annotations:
              summary: "Deployment web lacks ready replicas. See `blixard deployment status`."
              runbook: docs/guides/deployments.md

  - name: BlixardDeploymentRolledBack
    interval: 1m
    input_series:
      - { series: 'blixard_deployment_rolled_back{job="blixard",instance="n1",deployment="web"}', values: 0x30 1x40 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardDeploymentRolledBack, eval_time: 31m, exp_alerts: [] }
      - alertname: BlixardDeploymentRolledBack
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket, deployment: web }
            exp_annotations:
              summary: "The last update of web rolled back. See `blixard deployment status`."
              runbook: docs/guides/deployments.md

  - name: BlixardFunctionErrors
    interval: 1m
    input_series:
      - { series: 'blixard_function_errors_total{job="blixard",instance="n1",function="f"}', values: 0+4x30 126+6x40 }
      - { series: 'blixard_function_invocations_total{job="blixard",instance="n1",function="f",start="warm"}', values: 0+100x30 3100+100x40 }
      # A healthy function of the same name in another namespace must not hide the errors.
      - { series: 'blixard_function_invocations_total{job="blixard",instance="n1",namespace="shop",function="f",start="warm"}', values: 0+9000x71 }
    alert_rule_test:
      - { alertname: BlixardFunctionErrors, eval_time: 40m, exp_alerts: [] }
      - alertname: BlixardFunctionErrors
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket, function: f }
            exp_annotations:
              summary: "Over 5% of the invocations of f fail. See `blixard fn logs`."
              runbook: docs/guides/functions.md

  - name: BlixardFunctionThrottled
    interval: 1m
    input_series:
      - { series: 'blixard_function_throttles_total{job="blixard",instance="n1",function="f"}', values: 9x30 9+1x40 }
    alert_rule_test:
      - { alertname: BlixardFunctionThrottled, eval_time: 40m, exp_alerts: [] }
      - alertname: BlixardFunctionThrottled
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket, function: f }
            exp_annotations:
              summary: "Function f is throttled. Raise its `max_instances` or add a node."
              runbook: docs/guides/functions.md

  - name: BlixardIngressErrors
    interval: 1m
    input_series:
      - { series: 'blixard_ingress_request_seconds_count{job="blixard",instance="n1",code="502"}', values: 0+4x30 126+6x40 }
      - { series: 'blixard_ingress_request_seconds_count{job="blixard",instance="n1",code="404"}', values: 0+100x30 3100+100x40 }
    alert_rule_test:
      - { alertname: BlixardIngressErrors, eval_time: 35m, exp_alerts: [] }
      - alertname: BlixardIngressErrors
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: page }
            exp_annotations:
              summary: "Over 5% of ingress requests fail. See `blixard service list`."
              runbook: docs/guides/networking.md

  - name: BlixardCertificateInvalid
    interval: 1m
    input_series:
      - { series: 'blixard_ingress_certificate_valid{job="blixard",instance="n1",route="shop"}', values: 1x30 0x40 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardCertificateInvalid, eval_time: 40m, exp_alerts: [] }
      - alertname: BlixardCertificateInvalid
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: page, route: shop }
            exp_annotations:
              summary: "Route shop has no valid certificate. See `blixard doctor`."
              runbook: docs/guides/networking.md

  - name: BlixardCertificateExpiring
    interval: 1m
    input_series:
      - { series: 'blixard_ingress_certificate_expiring{job="blixard",instance="n1",route="shop"}', values: 0x30 1x40 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardCertificateExpiring, eval_time: 45m, exp_alerts: [] }
      - alertname: BlixardCertificateExpiring
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket, route: shop }
            exp_annotations:
              summary: "The certificate of route shop expires soon. See `blixard doctor`."
              runbook: docs/guides/networking.md

  - name: BlixardGitopsFailing
    interval: 1m
    input_series:
      - { series: 'blixard_gitops_failing{job="blixard",instance="n1",source="shop"}', values: 0x30 1x40 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardGitopsFailing, eval_time: 45m, exp_alerts: [] }
      - alertname: BlixardGitopsFailing
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket, source: shop }
            exp_annotations:
              summary: "Source shop does not sync. See `blixard gitops status`."
              runbook: docs/guides/gitops.md

  - name: BlixardGitopsDrift
    interval: 1m
    input_series:
      - { series: 'blixard_gitops_drifted_resources{job="blixard",instance="n1",source="shop"}', values: 0x30 2x40 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardGitopsDrift, eval_time: 60m, exp_alerts: [] }
      - alertname: BlixardGitopsDrift
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket, source: shop }
            exp_annotations:
              summary: "The cluster differs from source shop. See `blixard gitops status`."
              runbook: docs/guides/gitops.md

  - name: BlixardBackupFailing
    interval: 1m
    input_series:
      - { series: 'blixard_backup_failing{job="blixard",instance="n1",policy="nightly"}', values: 0x30 1x40 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardBackupFailing, eval_time: 35m, exp_alerts: [] }
      - alertname: BlixardBackupFailing
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket, policy: nightly }
            exp_annotations:
              summary: "Backup nightly failed. See `blixard backup list`."
              runbook: docs/guides/backup.md

  - name: BlixardBackupStale
    interval: 1m
    input_series:
      - { series: 'blixard_backup_success_timestamp_seconds{job="blixard",instance="n1",policy="nightly"}', values: -171000x71 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardBackupStale, eval_time: 45m, exp_alerts: [] }
      - alertname: BlixardBackupStale
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket, policy: nightly }
            exp_annotations:
              summary: "Backup nightly has not succeeded for two days. See `blixard backup list`."
              runbook: docs/guides/backup.md

  - name: BlixardStateBackupFailing
    interval: 1m
    input_series:
      - { series: 'blixard_state_backup_failing{job="blixard",instance="n1"}', values: 1x71 }
      - { series: 'blixard_raft_leader{job="blixard",instance="n1"}', values: 0x30 1x40 }
    alert_rule_test:
      - { alertname: BlixardStateBackupFailing, eval_time: 40m, exp_alerts: [] }
      - alertname: BlixardStateBackupFailing
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket, instance: n1 }
            exp_annotations:
              summary: "n1 cannot back up the cluster state. See blixardd's log."
              runbook: docs/runbooks/store-unavailable.md

  - name: BlixardScrubFoundDamage
    interval: 1m
    input_series:
      - { series: 'blixard_scrub_damaged{job="blixard",instance="n1"}', values: 0x30 2x40 }
    alert_rule_test:
      - { alertname: BlixardScrubFoundDamage, eval_time: 30m, exp_alerts: [] }
      - alertname: BlixardScrubFoundDamage
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: page }
            exp_annotations:
              summary: "2 volumes or snapshots in the store are damaged. `blixard doctor` names them."
              runbook: docs/runbooks/volume-vanished.md

  - name: BlixardCaRotationStuck
    interval: 1m
    input_series:
      - { series: 'blixard_ca_rotating{job="blixard",instance="n1"}', values: 0x30 1x40 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x71 }
    alert_rule_test:
      - { alertname: BlixardCaRotationStuck, eval_time: 60m, exp_alerts: [] }
      - alertname: BlixardCaRotationStuck
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket }
            exp_annotations:
              summary: "The old CA is still accepted. See `blixard doctor`."
              runbook: docs/guides/monitoring.md

  - name: BlixardCephWarning
    interval: 1m
    input_series:
      - { series: 'blixard_ceph_health{job="blixard",instance="n1"}', values: 0x30 1x40 }
    alert_rule_test:
      - { alertname: BlixardCephWarning, eval_time: 45m, exp_alerts: [] }
      - alertname: BlixardCephWarning
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket }
            exp_annotations:
              summary: "Ceph reports a warning. See `blixard storage status`."
              runbook: docs/runbooks/ceph.md

  - name: BlixardCephFailing
    interval: 1m
    input_series:
      - { series: 'blixard_ceph_health{job="blixard",instance="n1"}', values: 1x30 2x40 }
    alert_rule_test:
      - { alertname: BlixardCephFailing, eval_time: 32m, exp_alerts: [] }
      - alertname: BlixardCephFailing
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: page }
            exp_annotations:
              summary: "Ceph reports an error or is unreachable. See `blixard storage status`."
              runbook: docs/runbooks/ceph.md

  - name: BlixardCephNearlyFull
    interval: 1m
    input_series:
      - { series: 'blixard_ceph_used_bytes{job="blixard",instance="n1"}', values: 80x30 81x40 }
      - { series: 'blixard_ceph_capacity_bytes{job="blixard",instance="n1"}', values: 100x71 }
    alert_rule_test:
      - { alertname: BlixardCephNearlyFull, eval_time: 45m, exp_alerts: [] }
      - alertname: BlixardCephNearlyFull
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: blixard, severity: ticket }
            exp_annotations:
              summary: "Ceph is over 80% full. Add OSDs or delete data."
              runbook: docs/runbooks/ceph.md

  - name: a lost node alerts once, although its own outdated state says that it is up
    interval: 1m
    input_series:
      - { series: 'blixard_raft_quorum{job="blixard",instance="n1"}', values: 1x5 }
      - { series: 'blixard_node_up{job="blixard",instance="n1",node="n3"}', values: 0x5 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n2"}', values: 1x5 }
      - { series: 'blixard_node_up{job="blixard",instance="n2",node="n3"}', values: 0x5 }
      - { series: 'blixard_raft_quorum{job="blixard",instance="n3"}', values: 0x5 }
      - { series: 'blixard_node_up{job="blixard",instance="n3",node="n3"}', values: 1x5 }
    promql_expr_test:
      - expr: count by (node) (ALERTS{alertname="BlixardNodeLost",alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{node="n3"}', value: 1 }]
