# Prometheus alert rules. See docs/guides/monitoring.md for the metrics.
# Severity "page" needs immediate action; "ticket" can wait for working hours.
# One job is one cluster. Every node reports the cluster-wide gauges, so the rules merge the values of the nodes that
# have a quorum. The values of other nodes may be out of date.
groups:
  - name: blixard
    rules:
      - alert: BlixardDown
        expr: up{job="blixard"} == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}. Check blixardd, its certificate and the token."
          runbook: docs/guides/monitoring.md

      - alert: BlixardNoQuorum
        expr: blixard_raft_quorum == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} cannot reach a majority of the voters."
          runbook: docs/runbooks/no-quorum.md

      - alert: BlixardFrequentElections
        expr: max by (job) (changes(blixard_raft_term[15m])) > 3
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "The cluster keeps electing leaders. Check the voters' network, disk latency and CPU load."
          runbook: docs/runbooks/no-quorum.md

      - alert: BlixardRaftApplyLag
        expr: blixard_raft_log_index - blixard_raft_applied_index > 1000
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} is behind in applying the Raft log. Check its disk and CPU load."
          runbook: docs/guides/monitoring.md

      - alert: BlixardNodeLost
        expr: max by (job, node) (blixard_node_up and on (job, instance) blixard_raft_quorum == 1) == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Node {{ $labels.node }} is lost. Start it, or run `blixard cluster remove`."
          runbook: docs/guides/cluster.md

      # BlixardGlidefsDown covers the remaining condition.
      - alert: BlixardNodeBroken
        expr: >-
          max by (job, node, condition) (blixard_node_condition{condition!="glidefs_down"}
          and on (job, instance) blixard_raft_quorum == 1) == 1
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Node {{ $labels.node }} reports {{ $labels.condition }}. See `blixard doctor`."
          runbook: docs/runbooks/node-condition.md

      - alert: BlixardFailoverWaiting
        expr: max by (job) (blixard_failovers_waiting and on (job, instance) blixard_raft_quorum == 1) > 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "VMs are down and wait for a failed node. Bring it back, or run `blixard vm failover`."
          runbook: docs/guides/cluster.md

      - alert: BlixardSalvagePending
        expr: max by (job) (blixard_salvage_items and on (job, instance) blixard_raft_quorum == 1) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "A failover may have left writes behind. See `blixard salvage list`."
          runbook: docs/runbooks/export-fenced.md

      - alert: BlixardNodeMemoryFull
        expr: >-
          max by (job, node) (blixard_node_reserved_memory_bytes / blixard_node_memory_bytes
          and on (job, instance) blixard_raft_quorum == 1) > 0.9
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "Over 90% of the memory of node {{ $labels.node }} is reserved. Migrate VMs or add a node."
          runbook: docs/guides/cluster.md

      - alert: BlixardGlidefsDown
        expr: blixard_glidefs_up == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "GlideFS on {{ $labels.instance }} does not respond. See glidefs.log in the data directory."
          runbook: docs/runbooks/README.md

      - alert: BlixardVmsNotStarting
        expr: max by (job, phase) (blixard_vms{phase=~"failed|waiting"} and on (job, instance) blixard_raft_quorum == 1) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "VMs remain in phase {{ $labels.phase }}. See `blixard vm list` and `blixard describe`."
          runbook: docs/guides/vms.md

      - alert: BlixardSlowWakes
        expr: histogram_quantile(0.9, sum by (job, le) (rate(blixard_vm_start_seconds_bucket{kind=~"wake|resume"}[10m]))) > 10
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "Wakes are slow. Check cache warmth and the store's latency."
          runbook: docs/guides/monitoring.md

      - alert: BlixardMigrationsFailing
        expr: increase(blixard_migration_failures_total[30m]) > 3
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Migrations from {{ $labels.instance }} keep failing. See `blixard events`."
          runbook: docs/guides/cluster.md

      - alert: BlixardDeploymentDegraded
        expr: >-
          max by (job, namespace, deployment) (blixard_deployment_replicas - blixard_deployment_ready_replicas
          and on (job, instance) blixard_raft_quorum == 1) > 0
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "Deployment {{ $labels.deployment }} lacks ready replicas. See `blixard deployment status`."
          runbook: docs/guides/deployments.md

      - alert: BlixardDeploymentRolledBack
        expr: max by (job, namespace, deployment) (blixard_deployment_rolled_back and on (job, instance) blixard_raft_quorum == 1) == 1
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "The last update of {{ $labels.deployment }} rolled back. See `blixard deployment status`."
          runbook: docs/guides/deployments.md

      - alert: BlixardFunctionErrors
        expr: >-
          sum by (job, namespace, function) (rate(blixard_function_errors_total[5m]))
          / sum by (job, namespace, function) (rate(blixard_function_invocations_total[5m])) > 0.05
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "Over 5% of the invocations of {{ $labels.function }} fail. See `blixard fn logs`."
          runbook: docs/guides/functions.md

      - alert: BlixardFunctionThrottled
        expr: sum by (job, namespace, function) (rate(blixard_function_throttles_total[5m])) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "Function {{ $labels.function }} is throttled. Raise its `max_instances` or add a node."
          runbook: docs/guides/functions.md

      - alert: BlixardIngressErrors
        expr: >-
          sum by (job) (rate(blixard_ingress_request_seconds_count{code=~"5.."}[5m]))
          / sum by (job) (rate(blixard_ingress_request_seconds_count[5m])) > 0.05
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "Over 5% of ingress requests fail. See `blixard service list`."
          runbook: docs/guides/networking.md

      # The duration leaves a new ACME route time for its first orders.
      - alert: BlixardCertificateInvalid
        expr: max by (job, namespace, route) (blixard_ingress_certificate_valid and on (job, instance) blixard_raft_quorum == 1) == 0
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "Route {{ $labels.route }} has no valid certificate. See `blixard doctor`."
          runbook: docs/guides/networking.md

      - alert: BlixardCertificateExpiring
        expr: max by (job, namespace, route) (blixard_ingress_certificate_expiring and on (job, instance) blixard_raft_quorum == 1) == 1
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "The certificate of route {{ $labels.route }} expires soon. See `blixard doctor`."
          runbook: docs/guides/networking.md

      - alert: BlixardGitopsFailing
        expr: max by (job, namespace, source) (blixard_gitops_failing and on (job, instance) blixard_raft_quorum == 1) == 1
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "Source {{ $labels.source }} does not sync. See `blixard gitops status`."
          runbook: docs/guides/gitops.md

      - alert: BlixardGitopsDrift
        expr: max by (job, namespace, source) (blixard_gitops_drifted_resources and on (job, instance) blixard_raft_quorum == 1) > 0
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "The cluster differs from source {{ $labels.source }}. See `blixard gitops status`."
          runbook: docs/guides/gitops.md

      - alert: BlixardBackupFailing
        expr: max by (job, namespace, policy) (blixard_backup_failing and on (job, instance) blixard_raft_quorum == 1) == 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Backup {{ $labels.policy }} failed. See `blixard backup list`."
          runbook: docs/guides/backup.md

      - alert: BlixardBackupStale
        expr: >-
          time() - max by (job, namespace, policy) (blixard_backup_success_timestamp_seconds
          and on (job, instance) blixard_raft_quorum == 1) > 2 * 86400
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "Backup {{ $labels.policy }} has not succeeded for two days. See `blixard backup list`."
          runbook: docs/guides/backup.md

      - alert: BlixardStateBackupFailing
        expr: blixard_state_backup_failing == 1 and blixard_raft_leader == 1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} cannot back up the cluster state. See blixardd's log."
          runbook: docs/runbooks/store-unavailable.md

      - alert: BlixardScrubFoundDamage
        expr: max by (job) (blixard_scrub_damaged) > 0
        for: 0m
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} volumes or snapshots in the store are damaged. `blixard doctor` names them."
          runbook: docs/runbooks/volume-vanished.md

      - alert: BlixardCaRotationStuck
        expr: max by (job) (blixard_ca_rotating and on (job, instance) blixard_raft_quorum == 1) == 1
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "The old CA is still accepted. See `blixard doctor`."
          runbook: docs/guides/monitoring.md

      - alert: BlixardCephWarning
        expr: max by (job) (blixard_ceph_health) == 1
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "Ceph reports a warning. See `blixard storage status`."
          runbook: docs/runbooks/ceph.md

      - alert: BlixardCephFailing
        expr: max by (job) (blixard_ceph_health) >= 2
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Ceph reports an error or is unreachable. See `blixard storage status`."
          runbook: docs/runbooks/ceph.md

      - alert: BlixardCephNearlyFull
        expr: max by (job) (blixard_ceph_used_bytes / blixard_ceph_capacity_bytes) > 0.8
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "Ceph is over 80% full. Add OSDs or delete data."
          runbook: docs/runbooks/ceph.md
