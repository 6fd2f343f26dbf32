# Unit tests of the alert rules, for promtool. Each alert stays silent before its delay has
# passed and during ordinary restarts of nodes, and fires afterwards.
rule_files: [tkcoord/watch/alerts.yaml]
evaluation_interval: 15s
tests:
  - name: TkcoordLimitExceeded
    interval: 15s
    input_series:
      # Without any node that decides, TkcoordClusterDown would silence the alerts of the other tests.
      - &deciding {series: 'tkcoord_node_deciding{instance="n1"}', values: '1x100'}
      - {series: 'tkcoord_policy_worst_overshoot{instance="n1", policy="api"}', values: '0x3 1x4'}
    alert_rule_test:
      - {eval_time: 45s, alertname: TkcoordLimitExceeded, exp_alerts: []}
      - eval_time: 1m
        alertname: TkcoordLimitExceeded
        exp_alerts: [{exp_labels: {severity: critical, instance: n1, policy: api}, exp_annotations: {summary: "Policy api admitted more than its limit, which violates the guarantee", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordlimitexceeded'}}]
  - name: a lost majority fires one alert
    interval: 15s
    input_series:
      - {series: 'tkcoord_node_deciding{job="prod", instance="n1"}', values: '1x2 0x1 1x3 0x70'}
      - {series: 'tkcoord_health_condition{job="prod", instance="n1", cause="no-leader", stops_service="true"}', values: '0x8 1x70'}
      - {series: 'tkcoord_node_deciding{job="eu", instance="n2"}', values: '1x80'}
      - {series: 'tkcoord_edge_cluster_unreachable_ratio{job="shop", instance="e1"}', values: '0x8 1x70'}
      - {series: 'tkcoord_envoy_rls_total{job="prod", code="unavailable"}', values: '0x8 0+1x70'}
      - {series: 'tkcoord_region_silence_milliseconds{job="prod", instance="n1", region="eu"}', values: '0x8 0+15000x70'}
    alert_rule_test:
      - {eval_time: 2m30s, alertname: TkcoordClusterDown, exp_alerts: []}
      - eval_time: 4m
        alertname: TkcoordClusterDown
        exp_alerts: [{exp_labels: {severity: critical, job: prod}, exp_annotations: {summary: "No node of the cluster gets requests decided, or none is being scraped. Cause: no-leader.", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordclusterdown'}}]
    promql_expr_test:
      - expr: count by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 15m
        exp_samples: [{labels: '{alertname="TkcoordClusterDown"}', value: 1}]
  - name: full disks fire one alert
    interval: 15s
    input_series:
      - {series: 'tkcoord_node_deciding{job="prod", instance="n1"}', values: '1x8 0x70'}
      - {series: 'tkcoord_health_condition{job="prod", instance="n1", cause="disks-full", stops_service="true"}', values: '0x8 1x70'}
      - {series: 'tkcoord_alarms{job="prod", instance="n1", kind="disk-space"}', values: '0x8 1x70'}
      - {series: 'tkcoord_disk_available_bytes{job="prod", instance="n1"}', values: '900x8 1x70'}
      - {series: 'tkcoord_disk_needed_bytes{job="prod", instance="n1"}', values: '100x80'}
      - {series: 'tkcoord_node_deciding{job="prod", instance="n2"}', values: '1x8 0x70'}
      - {series: 'tkcoord_health_condition{job="prod", instance="n2", cause="disks-full", stops_service="true"}', values: '0x8 1x70'}
      - {series: 'tkcoord_alarms{job="prod", instance="n2", kind="disk-space"}', values: '0x8 1x70'}
      - {series: 'tkcoord_disk_available_bytes{job="prod", instance="n2"}', values: '900x8 1x70'}
      - {series: 'tkcoord_disk_needed_bytes{job="prod", instance="n2"}', values: '100x80'}
    alert_rule_test:
      - eval_time: 4m
        alertname: TkcoordClusterDown
        exp_alerts: [{exp_labels: {severity: critical, job: prod}, exp_annotations: {summary: "No node of the cluster gets requests decided, or none is being scraped. Cause: disks-full.", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordclusterdown'}}]
    promql_expr_test:
      - expr: count by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 15m
        exp_samples: [{labels: '{alertname="TkcoordClusterDown"}', value: 1}]
  - name: expired certificates fire one alert
    interval: 15s
    input_series:
      - {series: 'tkcoord_node_deciding{job="prod", instance="n1"}', values: '0x80'}
      - {series: 'tkcoord_health_condition{job="prod", instance="n1", cause="certificate-expired", stops_service="true"}', values: '1x80'}
      - {series: 'tkcoord_health_condition{job="prod", instance="n1", cause="no-leader", stops_service="true"}', values: '1x80'}
      - {series: 'tkcoord_certificate_expires_in_seconds{job="prod", instance="n1", certificate="own"}', values: '-1-15x80'}
      - {series: 'tkcoord_handshake_failures_total{job="prod", instance="n1", listener="raft"}', values: '0+1x80'}
      - {series: 'tkcoord_node_deciding{job="prod", instance="n2"}', values: '0x80'}
      - {series: 'tkcoord_health_condition{job="prod", instance="n2", cause="certificate-expired", stops_service="true"}', values: '1x80'}
      - {series: 'tkcoord_health_condition{job="prod", instance="n2", cause="no-leader", stops_service="true"}', values: '1x80'}
      - {series: 'tkcoord_certificate_expires_in_seconds{job="prod", instance="n2", certificate="own"}', values: '-1-15x80'}
      - {series: 'tkcoord_handshake_failures_total{job="prod", instance="n2", listener="raft"}', values: '0+1x80'}
    alert_rule_test:
      - eval_time: 2m
        alertname: TkcoordClusterDown
        exp_alerts: [{exp_labels: {severity: critical, job: prod}, exp_annotations: {summary: "No node of the cluster gets requests decided, or none is being scraped. Cause: certificate-expired. Cause: no-leader.", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordclusterdown'}}]
    promql_expr_test:
      - expr: count by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 15m
        exp_samples: [{labels: '{alertname="TkcoordClusterDown"}', value: 1}]
  - name: the loss of all nodes of one of two clusters fires one alert
    interval: 15s
    input_series:
      - {series: 'tkcoord_node_deciding{job="prod", instance="n1"}', values: '1x8 stale'}
      - {series: 'tkcoord_node_deciding{job="eu", instance="n2"}', values: '1x80'}
    alert_rule_test:
      - eval_time: 5m
        alertname: TkcoordClusterDown
        exp_alerts: [{exp_labels: {severity: critical, job: prod}, exp_annotations: {summary: "No node of the cluster gets requests decided, or none is being scraped.", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordclusterdown'}}]
    promql_expr_test:
      - expr: count by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 15m
        exp_samples: [{labels: '{alertname="TkcoordClusterDown"}', value: 1}]
  - name: TkcoordClusterDown without any scrape
    interval: 15s
    input_series:
      - {series: 'up{job="prod"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 30s, alertname: TkcoordClusterDown, exp_alerts: []}
      - eval_time: 2m
        alertname: TkcoordClusterDown
        exp_alerts: [{exp_labels: {severity: critical}, exp_annotations: {summary: "No node of the cluster gets requests decided, or none is being scraped.", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordclusterdown'}}]
  - name: a node that is cut off fires one alert
    interval: 15s
    input_series:
      - {series: 'tkcoord_node_deciding{job="prod", instance="n1"}', values: '1x80'}
      - {series: 'tkcoord_node_deciding{job="prod", instance="n2"}', values: '1x8 0x70'}
      - {series: 'tkcoord_health_condition{job="prod", instance="n2", cause="no-leader", stops_service="true"}', values: '0x8 1x70'}
      - {series: 'tkcoord_voters_missing{job="prod", instance="n1"}', values: '0x8 1x70'}
      - {series: 'tkcoord_envoy_rls_total{job="prod", instance="n2", code="unavailable"}', values: '0x8 0+1x70'}
    alert_rule_test:
      - {eval_time: 3m, alertname: TkcoordNodeUnhealthy, exp_alerts: []}
      - eval_time: 4m
        alertname: TkcoordNodeUnhealthy
        exp_alerts: [{exp_labels: {severity: warning, job: prod}, exp_annotations: {summary: "Some nodes are not ready, or get no requests decided. n2: no-leader.", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordnodeunhealthy'}}]
    promql_expr_test:
      - expr: count by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 15m
        exp_samples: [{labels: '{alertname="TkcoordNodeUnhealthy"}', value: 1}]
  - name: an unhealthy node does not hide the Envoys of other nodes
    interval: 15s
    input_series:
      - {series: 'tkcoord_node_deciding{job="prod", instance="n1"}', values: '1x80'}
      - {series: 'tkcoord_health_condition{job="prod", instance="n2", cause="no-leader", stops_service="true"}', values: '1x80'}
      - {series: 'tkcoord_envoy_refused_total{job="prod", instance="n1"}', values: '0+1x80'}
      - {series: 'tkcoord_envoy_rls_total{job="prod", instance="n1", code="invalid"}', values: '0+1x80'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="TkcoordNodeUnhealthy"}', value: 1}
          - {labels: '{alertname="TkcoordEnvoyRefused"}', value: 1}
          - {labels: '{alertname="TkcoordEnvoyNotLimited"}', value: 1}
  - name: TkcoordNodeUnhealthy in a drained region
    interval: 15s
    input_series:
      - {series: 'tkcoord_node_deciding{job="prod", instance="n1"}', values: '1x80'}
      - {series: 'tkcoord_health_condition{job="prod", instance="n1", cause="drained", stops_service="true"}', values: '1x80'}
    alert_rule_test:
      - {eval_time: 5m, alertname: TkcoordNodeUnhealthy, exp_alerts: []}
  - name: TkcoordNodeUnhealthy in a region without its parent
    interval: 15s
    input_series:
      - {series: 'tkcoord_node_deciding{job="prod", instance="n1"}', values: '1x80'}
      - {series: 'tkcoord_parent_unreachable{job="prod", instance="n1"}', values: '1x80'}
      - {series: 'tkcoord_health_condition{job="prod", instance="n1", cause="region-not-ready", stops_service="true"}', values: '1x20 0x60'}
      - {series: 'tkcoord_health_condition{job="prod", instance="n2", cause="no-leader", stops_service="true"}', values: '0x24 1x56'}
    alert_rule_test:
      - {eval_time: 4m, alertname: TkcoordNodeUnhealthy, exp_alerts: []}
      - eval_time: 10m
        alertname: TkcoordNodeUnhealthy
        exp_alerts: [{exp_labels: {severity: warning, job: prod}, exp_annotations: {summary: "Some nodes are not ready, or get no requests decided. n2: no-leader.", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordnodeunhealthy'}}]
  - name: TkcoordCallerCertificateExpiring
    interval: 15s
    input_series:
      - {series: 'tkcoord_caller_certificate_expires_in_seconds{job="prod", instance="n1", caller="shop", role="client"}', values: '1209630-15x6'}
      - {series: 'tkcoord_caller_certificate_expires_in_seconds{job="prod", instance="n2", caller="shop", role="client"}', values: '1209630-15x6'}
    alert_rule_test:
      - {eval_time: 30s, alertname: TkcoordCallerCertificateExpiring, exp_alerts: []}
      - eval_time: 45s
        alertname: TkcoordCallerCertificateExpiring
        exp_alerts: [{exp_labels: {severity: warning, job: prod, caller: shop, role: client}, exp_annotations: {summary: "The certificate of the caller shop expires soon: see tkcoord doctor", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordcallercertificateexpiring'}}]
  - name: TkcoordAlarm
    interval: 15s
    input_series:
      - *deciding
      - {series: 'tkcoord_alarms{instance="n1", kind="digest"}', values: '0x3 1x12'}
      - {series: 'tkcoord_alarms{instance="n1", kind="clock"}', values: '0x8'}
    alert_rule_test:
      - {eval_time: 1m45s, alertname: TkcoordAlarm, exp_alerts: []}
      - eval_time: 2m
        alertname: TkcoordAlarm
        exp_alerts: [{exp_labels: {severity: critical, kind: digest}, exp_annotations: {summary: "The cluster has raised an alarm (digest): see tkcoord status", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordalarm'}}]
  - name: TkcoordAlarm for a destroyed region that returns
    interval: 15s
    input_series:
      - *deciding
      - {series: 'tkcoord_alarms{instance="n1", kind="region-returned"}', values: '0x3 1x12'}
    alert_rule_test:
      - eval_time: 2m
        alertname: TkcoordAlarm
        exp_alerts: [{exp_labels: {severity: critical, kind: region-returned}, exp_annotations: {summary: "The cluster has raised an alarm (region-returned): see tkcoord status", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordalarm'}}]
  - name: TkcoordAlarm for wall clocks that have jumped
    interval: 15s
    input_series:
      - *deciding
      - {series: 'tkcoord_alarms{instance="n1", kind="clock-jump"}', values: '0x3 1x12'}
    alert_rule_test:
      - eval_time: 2m
        alertname: TkcoordAlarm
        exp_alerts: [{exp_labels: {severity: critical, kind: clock-jump}, exp_annotations: {summary: "The cluster has raised an alarm (clock-jump): see tkcoord status", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordalarm'}}]
  - name: TkcoordParentUnreachable
    interval: 15s
    input_series:
      - *deciding
      - {series: 'tkcoord_parent_unreachable{instance="n1"}', values: '0x1 1x1 0x3 1x8'}
    alert_rule_test:
      - {eval_time: 2m30s, alertname: TkcoordParentUnreachable, exp_alerts: []}
      - eval_time: 3m
        alertname: TkcoordParentUnreachable
        exp_alerts: [{exp_labels: {severity: critical}, exp_annotations: {summary: "The region cannot reach its parent, and has only half of each delegated key", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordparentunreachable'}}]
  - name: TkcoordParentMismatch
    interval: 1m
    input_series:
      - *deciding
      - {series: 'tkcoord_health_condition{instance="n1", cause="parent-mismatch"}', values: '0 1 1 0 1x6'}
    alert_rule_test:
      - {eval_time: 8m, alertname: TkcoordParentMismatch, exp_alerts: []}
      - eval_time: 9m
        alertname: TkcoordParentMismatch
        exp_alerts: [{exp_labels: {severity: warning, instance: n1, cause: parent-mismatch}, exp_annotations: {summary: "The --parent of n1 differs from its cluster's: tkcoord status says how", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordparentmismatch'}}]
  - name: TkcoordOverloaded
    interval: 15s
    input_series:
      - *deciding
      - {series: 'tkcoord_admission_shed_total{instance="n1", priority="normal"}', values: '0x4 7x60'}
      - {series: 'tkcoord_admission_shed_total{instance="n2", priority="normal"}', values: '0x4 0+10x60'}
    alert_rule_test:
      - {eval_time: 6m, alertname: TkcoordOverloaded, exp_alerts: []}
      - eval_time: 9m
        alertname: TkcoordOverloaded
        exp_alerts: [{exp_labels: {severity: warning, instance: n2, priority: normal}, exp_annotations: {summary: "n2 is shedding calls of normal priority: its log names the callers", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordoverloaded'}}]
  - name: TkcoordVoterMissing
    interval: 15s
    input_series:
      - {series: 'tkcoord_voters_missing{job="prod", instance="n1"}', values: '0x3 1x3 0x3 1x3 _x20'}
      - {series: 'tkcoord_voters_missing{job="prod", instance="n2"}', values: '_x15 1x20'}
    alert_rule_test:
      - {eval_time: 2m, alertname: TkcoordVoterMissing, exp_alerts: []}
      - {eval_time: 4m, alertname: TkcoordVoterMissing, exp_alerts: []}
      - eval_time: 5m
        alertname: TkcoordVoterMissing
        exp_alerts: [{exp_labels: {severity: warning, job: prod}, exp_annotations: {summary: "1 voters are unreachable or lagging: losing another one may stop the cluster", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordvotermissing'}}]
  - name: TkcoordLeaderChanges
    interval: 15s
    input_series:
      - *deciding
      - {series: 'tkcoord_raft_leader_changes_total{instance="n1"}', values: '1x4 1+1x10 11x60'}
      - {series: 'tkcoord_raft_leader_changes_total{instance="n2"}', values: '1x4 5x20 0 2x60'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TkcoordLeaderChanges, exp_alerts: []}
      - eval_time: 10m
        alertname: TkcoordLeaderChanges
        exp_alerts: [{exp_labels: {severity: warning, instance: n1}, exp_annotations: {summary: "n1 has seen frequent leader changes: a disk, a CPU or the network is too slow", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordleaderchanges'}}]
  - name: TkcoordSlowDisk
    interval: 15s
    input_series:
      - {series: 'tkcoord_health_condition{instance="n1", cause="disk-slow", stops_service="false"}', values: '1+0x20'}
      - {series: 'tkcoord_health_condition{instance="n2", cause="disk-slow", stops_service="false"}', values: '1 1 0+0x18'}
    alert_rule_test:
      - {eval_time: 30s, alertname: TkcoordSlowDisk, exp_alerts: []}
      - eval_time: 2m
        alertname: TkcoordSlowDisk
        exp_alerts: [{exp_labels: {severity: warning, instance: n1, cause: disk-slow, stops_service: "false"}, exp_annotations: {summary: "The disk of n1 is slow, which delays all requests whenever a majority needs that node", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordslowdisk'}}]
  - name: TkcoordDiskSpaceLow
    interval: 15s
    input_series:
      - *deciding
      - {series: 'tkcoord_disk_available_bytes{instance="n1"}', values: '700000000+0x20'}
      - {series: 'tkcoord_disk_needed_bytes{instance="n1"}', values: '200000000+0x20'}
      - {series: 'tkcoord_disk_available_bytes{instance="n2"}', values: '700000000+0x20'}
      - {series: 'tkcoord_disk_needed_bytes{instance="n2"}', values: '50000000+0x20'}
    alert_rule_test:
      - {eval_time: 30s, alertname: TkcoordDiskSpaceLow, exp_alerts: []}
      - eval_time: 2m
        alertname: TkcoordDiskSpaceLow
        exp_alerts: [{exp_labels: {severity: warning, instance: n1}, exp_annotations: {summary: "n1 is running out of disk space", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoorddiskspacelow'}}]
  - name: TkcoordWallClock
    interval: 15s
    input_series:
      - {series: 'tkcoord_clock_wall_offset_milliseconds{instance="n1"}', values: '-900x3 -1100x20'}
    alert_rule_test:
      - {eval_time: 1m30s, alertname: TkcoordWallClock, exp_alerts: []}
      - eval_time: 2m15s
        alertname: TkcoordWallClock
        exp_alerts: [{exp_labels: {severity: warning, instance: n1}, exp_annotations: {summary: "The wall clock of n1 differs from the cluster clock: check its NTP setup", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordwallclock'}}]
  - name: TkcoordCertificateExpiring
    interval: 15s
    input_series:
      - {series: 'tkcoord_certificate_expires_in_seconds{instance="n1", certificate="node"}', values: '1209630-15x6'}
      - {series: 'tkcoord_certificate_expires_in_seconds{instance="n1", certificate="authority"}', values: '9000000x6'}
    alert_rule_test:
      - {eval_time: 30s, alertname: TkcoordCertificateExpiring, exp_alerts: []}
      - eval_time: 45s
        alertname: TkcoordCertificateExpiring
        exp_alerts: [{exp_labels: {severity: warning, instance: n1, certificate: node}, exp_annotations: {summary: "A certificate of n1 (node) expires soon: replace its file", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordcertificateexpiring'}}]
  - name: TkcoordFileInvalid
    interval: 15s
    input_series:
      - {series: 'tkcoord_health_condition{job="prod", instance="n1", cause="file-invalid", stops_service="false"}', values: '0 0 0 1 1'}
    alert_rule_test:
      - {eval_time: 30s, alertname: TkcoordFileInvalid, exp_alerts: []}
      - eval_time: 45s
        alertname: TkcoordFileInvalid
        exp_alerts: [{exp_labels: {severity: warning, job: prod, instance: n1}, exp_annotations: {summary: "A file of n1 is invalid, so a revocation may have no effect and the node may not start again: see tkcoord doctor", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordfileinvalid'}}]
  - name: TkcoordPolicyFileRefused
    interval: 15s
    input_series:
      - {series: 'tkcoord_health_condition{job="prod", instance="n1", cause="policy-file-refused", stops_service="false"}', values: '0 0 1x10'}
    alert_rule_test:
      - {eval_time: 15s, alertname: TkcoordPolicyFileRefused, exp_alerts: []}
      - eval_time: 1m
        alertname: TkcoordPolicyFileRefused
        exp_alerts: [{exp_labels: {severity: warning, job: prod, instance: n1}, exp_annotations: {summary: "The policy file of n1 was refused, so the node keeps its earlier policies: see tkcoord doctor", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordpolicyfilerefused'}}]
  - name: TkcoordFileDiffers
    interval: 15s
    input_series:
      - {series: 'tkcoord_health_condition{job="prod", instance="n1", cause="file-differs", stops_service="false"}', values: '1 1 0 1x10'}
    alert_rule_test:
      - {eval_time: 1m30s, alertname: TkcoordFileDiffers, exp_alerts: []}
      - eval_time: 2m
        alertname: TkcoordFileDiffers
        exp_alerts: [{exp_labels: {severity: warning, job: prod, instance: n1}, exp_annotations: {summary: "A file of n1 differs from that of another node, so a revoked credential may still be accepted: see tkcoord doctor", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordfilediffers'}}]
  - name: TkcoordJournalIncomplete
    interval: 15s
    input_series:
      - {series: 'tkcoord_health_condition{job="prod", instance="n1", cause="journal-failed", stops_service="false"}', values: '1 1 0 1x10'}
      - {series: 'tkcoord_health_condition{job="prod", instance="n2", cause="journal-gap", stops_service="false"}', values: '0 0 0 1x10'}
    alert_rule_test:
      - {eval_time: 1m30s, alertname: TkcoordJournalIncomplete, exp_alerts: []}
      - eval_time: 2m
        alertname: TkcoordJournalIncomplete
        exp_alerts:
          - {exp_labels: {severity: warning, job: prod, instance: n1}, exp_annotations: {summary: "The journal of n1 lacks lines, or is not being written: see tkcoord doctor", runbook_url: "https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordjournalincomplete"}}
          - {exp_labels: {severity: warning, job: prod, instance: n2}, exp_annotations: {summary: "The journal of n2 lacks lines, or is not being written: see tkcoord doctor", runbook_url: "https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordjournalincomplete"}}
  - name: TkcoordRecoveryHold
    interval: 15s
    input_series: # a short hold, then a long one, which an operator ends
      - {series: 'tkcoord_recovery_hold_remaining_seconds{job="prod", instance="n1"}', values: '590-15x19 86400-15x19 0x20'}
    alert_rule_test:
      - {eval_time: 4m, alertname: TkcoordRecoveryHold, exp_alerts: []}
      - eval_time: 8m
        alertname: TkcoordRecoveryHold
        exp_alerts: [{exp_labels: {severity: critical, job: prod}, exp_annotations: {summary: "Policies are on hold after a recovery, and deny requests for more than ten minutes or until a region returns: see tkcoord status", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordrecoveryhold'}}]
      - {eval_time: 12m, alertname: TkcoordRecoveryHold, exp_alerts: []}
  - name: TkcoordRecoveryHold while a region is awaited
    interval: 15s
    input_series:
      - {series: 'tkcoord_recovery_hold_remaining_seconds{job="prod", instance="n1"}', values: '60x20'}
      - {series: 'tkcoord_health_condition{job="prod", instance="n1", cause="region-awaited"}', values: '1x10 0x10'}
    alert_rule_test:
      - eval_time: 2m
        alertname: TkcoordRecoveryHold
        exp_alerts: [{exp_labels: {severity: critical, job: prod}, exp_annotations: {summary: "Policies are on hold after a recovery, and deny requests for more than ten minutes or until a region returns: see tkcoord status", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordrecoveryhold'}}]
      - {eval_time: 4m, alertname: TkcoordRecoveryHold, exp_alerts: []}
  - name: TkcoordRecoveryHold for a prepaid balance
    interval: 15s
    input_series:
      - {series: 'tkcoord_recovery_hold_remaining_seconds{job="prod", instance="n1"}', values: '0x20'}
      - {series: 'tkcoord_recovery_held_policies{job="prod", instance="n1"}', values: '1x10 0x10'}
    alert_rule_test:
      - eval_time: 2m
        alertname: TkcoordRecoveryHold
        exp_alerts: [{exp_labels: {severity: critical, job: prod}, exp_annotations: {summary: "Policies are on hold after a recovery, and deny requests for more than ten minutes or until a region returns: see tkcoord status", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordrecoveryhold'}}]
      - {eval_time: 4m, alertname: TkcoordRecoveryHold, exp_alerts: []}
  - name: TkcoordBackupOld
    interval: 15s
    input_series:
      - {series: 'tkcoord_snapshot_saved_seconds{job="prod", instance="n1"}', values: '-93000x4 _x60'}
    alert_rule_test:
      - {eval_time: 9m, alertname: TkcoordBackupOld, exp_alerts: []}
      - eval_time: 11m
        alertname: TkcoordBackupOld
        exp_alerts: [{exp_labels: {severity: warning, job: prod}, exp_annotations: {summary: "No snapshot has been saved for more than a day, or a node's continuous backups fail: see tkcoord doctor", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordbackupold'}}]
  - name: TkcoordAccessRefused
    interval: 15s
    input_series:
      - {series: 'tkcoord_access_refused_total{instance="n1", enforced="true"}', values: '0x4 9x60'}
      - {series: 'tkcoord_access_refused_total{instance="n1", enforced="false"}', values: '0x4 0+1x60'}
    alert_rule_test:
      - {eval_time: 6m, alertname: TkcoordAccessRefused, exp_alerts: []}
      - eval_time: 9m
        alertname: TkcoordAccessRefused
        exp_alerts: [{exp_labels: {severity: warning, instance: n1, enforced: 'false'}, exp_annotations: {summary: "n1 keeps receiving calls that the caller's role does not allow (enforced: false)", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordaccessrefused'}}]
  - name: TkcoordBackupOld while continuous backups fail
    interval: 15s
    input_series:
      - {series: 'tkcoord_health_condition{job="prod", instance="n1", cause="backup-failed", stops_service="false"}', values: '0x20 1x40'}
    alert_rule_test:
      - {eval_time: 9m, alertname: TkcoordBackupOld, exp_alerts: []}
      - eval_time: 11m
        alertname: TkcoordBackupOld
        exp_alerts: [{exp_labels: {severity: warning, job: prod}, exp_annotations: {summary: "No snapshot has been saved for more than a day, or a node's continuous backups fail: see tkcoord doctor", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordbackupold'}}]
  - name: TkcoordBackupOld without any backup
    interval: 1m
    input_series:
      - {series: 'tkcoord_raft_leading{job="prod", instance="n1"}', values: '1x1600'}
      - {series: 'tkcoord_raft_leading{job="eu", instance="n1"}', values: '1x1600'}
      - {series: 'tkcoord_snapshot_saved_seconds{job="eu", instance="n1"}', values: '_x100 6000x10'}
    alert_rule_test:
      - {eval_time: 25h, alertname: TkcoordBackupOld, exp_alerts: []}
      - eval_time: 26h10m
        alertname: TkcoordBackupOld
        exp_alerts: [{exp_labels: {severity: warning, job: prod}, exp_annotations: {summary: "No snapshot has been saved for more than a day, or a node's continuous backups fail: see tkcoord doctor", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordbackupold'}}]
  - name: TkcoordEnvoyRefused
    interval: 15s
    input_series:
      - {series: 'tkcoord_handshake_failures_total{job="prod", instance="n1", listener="envoy", cause="plaintext"}', values: '0x4 0+1x60'}
      - {series: 'tkcoord_envoy_refused_total{job="prod", instance="n2"}', values: '0x4 0+1x60'}
      - {series: 'tkcoord_handshake_failures_total{job="prod", instance="n3", listener="envoy", cause="other"}', values: '0x4 1x60'}
      - {series: 'tkcoord_handshake_failures_total{job="prod", instance="n3", listener="grpc", cause="other"}', values: '0x4 0+1x60'}
    alert_rule_test:
      - {eval_time: 4m, alertname: TkcoordEnvoyRefused, exp_alerts: []}
      - eval_time: 5m
        alertname: TkcoordEnvoyRefused
        exp_alerts:
          - {exp_labels: {severity: critical, job: prod, instance: n1}, exp_annotations: {summary: "n1 refuses an Envoy, which then limits nothing unless it has failure_mode_deny: see tkcoord doctor refused", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordenvoyrefused'}}
          - {exp_labels: {severity: critical, job: prod, instance: n2}, exp_annotations: {summary: "n2 refuses an Envoy, which then limits nothing unless it has failure_mode_deny: see tkcoord doctor refused", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordenvoyrefused'}}
  - name: TkcoordHandshakesFailing
    interval: 15s
    input_series:
      - *deciding
      - {series: 'tkcoord_handshake_failures_total{instance="n1", listener="raft", cause="expired"}', values: '0x4 0+1x60'}
      - {series: 'tkcoord_handshake_failures_total{instance="n1", listener="grpc", cause="plaintext"}', values: '0x4 3x60'}
      - {series: 'tkcoord_handshake_failures_total{instance="n1", listener="envoy", cause="plaintext"}', values: '0x4 0+1x60'}
    alert_rule_test:
      - {eval_time: 6m, alertname: TkcoordHandshakesFailing, exp_alerts: []}
      - eval_time: 9m
        alertname: TkcoordHandshakesFailing
        exp_alerts: [{exp_labels: {severity: warning, instance: n1, listener: raft, cause: expired}, exp_annotations: {summary: "Handshakes on the raft listener of n1 keep failing (expired): see tkcoord doctor refused", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordhandshakesfailing'}}]
  - name: TkcoordKeysNearlyFull
    interval: 15s
    input_series:
      - {series: 'tkcoord_policy_keys{instance="n1", policy="api"}', values: '90x4 91x40'}
      - {series: 'tkcoord_policy_max_keys{instance="n1", policy="api"}', values: '100x44'}
      - {series: 'tkcoord_policy_keys{instance="n1", policy="other"}', values: '90x44'}
      - {series: 'tkcoord_policy_max_keys{instance="n1", policy="other"}', values: '200x44'}
    alert_rule_test:
      - {eval_time: 5m, alertname: TkcoordKeysNearlyFull, exp_alerts: []}
      - eval_time: 7m
        alertname: TkcoordKeysNearlyFull
        exp_alerts: [{exp_labels: {severity: warning, instance: n1, policy: api}, exp_annotations: {summary: "api is close to maxKeys, beyond which new keys are not counted exactly", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordkeysnearlyfull'}}]
  - name: TkcoordStateFull
    interval: 15s
    input_series:
      - {series: 'tkcoord_health_condition{job="a", instance="n1", cause="state-nearly-full"}', values: '0x4 1x3 0x40'}
      - {series: 'tkcoord_health_condition{job="a", instance="n1", cause="state-full"}', values: '0x8 1x39'}
      - {series: 'tkcoord_health_condition{job="b", instance="n2", cause="disk-low"}', values: '1x48'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TkcoordStateFull, exp_alerts: []}
      - eval_time: 4m
        alertname: TkcoordStateFull
        exp_alerts: [{exp_labels: {severity: warning, job: a}, exp_annotations: {summary: "A policy or a caller has used up most or all of its part of the maximum state size: tkcoord status names it", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordstatefull'}}]
  - name: TkcoordMemoryLow
    interval: 15s
    input_series:
      - {series: 'tkcoord_health_condition{instance="n1", cause="memory-low"}', values: '0x4 1x40'}
      - {series: 'tkcoord_health_condition{instance="n2", cause="memory-low"}', values: '0x44'}
    alert_rule_test:
      - {eval_time: 5m, alertname: TkcoordMemoryLow, exp_alerts: []}
      - eval_time: 7m
        alertname: TkcoordMemoryLow
        exp_alerts: [{exp_labels: {severity: warning, instance: n1, cause: memory-low}, exp_annotations: {summary: "n1 has too little memory for the maximum state size, so a flood of keys can end the node", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordmemorylow'}}]
  - name: TkcoordBoundNearlyFull
    interval: 15s
    input_series:
      - {series: 'tkcoord_bound_used{instance="n1", bound="waiters"}', values: '60x4 61x40'}
      - {series: 'tkcoord_bound_limit{instance="n1", bound="waiters"}', values: '100x44'}
      - {series: 'tkcoord_bound_used{instance="n1", bound="scans"}', values: '61x44'}
      - {series: 'tkcoord_bound_limit{instance="n1", bound="scans"}', values: '200x44'}
    alert_rule_test:
      - {eval_time: 5m, alertname: TkcoordBoundNearlyFull, exp_alerts: []}
      - eval_time: 7m
        alertname: TkcoordBoundNearlyFull
        exp_alerts: [{exp_labels: {severity: warning, instance: n1, bound: waiters}, exp_annotations: {summary: "The bound waiters is nearly full at n1: its largest caller will soon be refused", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordboundnearlyfull'}}]
  - name: TkcoordBoundReached
    interval: 15s
    input_series:
      - {series: 'tkcoord_bound_refused_total{instance="n1", bound="streams"}', values: '0x8 1x80'}
      - {series: 'tkcoord_bound_refused_total{instance="n1", bound="scans"}', values: '0x88'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TkcoordBoundReached, exp_alerts: []}
      - eval_time: 4m
        alertname: TkcoordBoundReached
        exp_alerts: [{exp_labels: {severity: warning, instance: n1, bound: streams}, exp_annotations: {summary: "n1 refuses a caller that has reached its part of the bound streams", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordboundreached'}}]
      - {eval_time: 15m, alertname: TkcoordBoundReached, exp_alerts: []}
  - name: TkcoordEdgeDisconnected
    interval: 15s
    input_series:
      - *deciding
      - {series: 'tkcoord_edge_cluster_unreachable_ratio{instance="e1"}', values: '0x3 1x2 0x3 1x20'}
    alert_rule_test:
      - {eval_time: 1m30s, alertname: TkcoordEdgeDisconnected, exp_alerts: []}
      - eval_time: 4m
        alertname: TkcoordEdgeDisconnected
        exp_alerts: [{exp_labels: {severity: warning, instance: e1}, exp_annotations: {summary: "The edge e1 cannot reach any node: it spends its leased credits, then applies its fail policy", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordedgedisconnected'}}]
  - name: TkcoordNearlySpent
    interval: 15s
    input_series:
      - {series: 'tkcoord_policy_used{job="prod", policy="api"}', values: '95x4 96x40'}
      - {series: 'tkcoord_policy_capacity{job="prod", policy="api"}', values: '100x44'}
      - {series: 'tkcoord_policy_used{job="eu", policy="api"}', values: '100x44'}
      - {series: 'tkcoord_policy_capacity{job="eu", policy="api"}', values: '100x44'}
      - {series: 'tkcoord_parent_unreachable{job="eu"}', values: '0x44'}
    alert_rule_test:
      - {eval_time: 5m, alertname: TkcoordNearlySpent, exp_alerts: []}
      - eval_time: 7m
        alertname: TkcoordNearlySpent
        exp_alerts:
          - {exp_labels: {severity: info, job: prod, policy: api}, exp_annotations: {summary: "The active keys of api together have used more than 95 % of their limits", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordnearlyspent'}}
  - name: TkcoordRegionSilent
    interval: 15s
    input_series:
      - {series: 'tkcoord_region_silence_milliseconds{job="root", instance="n1", region="eu"}', values: '0+15000x20'}
      - {series: 'tkcoord_region_silence_milliseconds{job="root", instance="n1", region="us"}', values: '2000x20'}
      - {series: 'tkcoord_region_silence_milliseconds{job="root", instance="lagging", region="us"}', values: '0+15000x20'}
    alert_rule_test:
      - {eval_time: 2m, alertname: TkcoordRegionSilent, exp_alerts: []}
      - eval_time: 3m
        alertname: TkcoordRegionSilent
        exp_alerts:
          - {exp_labels: {severity: warning, job: root, region: eu}, exp_annotations: {summary: "The region eu has stopped contacting its parent: see tkcoord region status", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordregionsilent'}}
  - name: TkcoordEnvoyNotLimited
    interval: 15s
    input_series:
      - {series: 'tkcoord_envoy_rls_passed_total{job="a", reason="unknown_domain"}', values: '0+1x40'}
      - {series: 'tkcoord_envoy_rls_total{job="b", code="invalid"}', values: '0+1x40'}
      - {series: 'tkcoord_envoy_rls_passed_total{job="c", reason="no_rule"}', values: '0+1x40'}
      - {series: 'tkcoord_envoy_rls_total{job="c", code="unavailable"}', values: '0x4 9x36'}
    alert_rule_test:
      - {eval_time: 4m, alertname: TkcoordEnvoyNotLimited, exp_alerts: []}
      - eval_time: 7m
        alertname: TkcoordEnvoyNotLimited
        exp_alerts:
          - {exp_labels: {severity: warning, job: a}, exp_annotations: {summary: "Calls of Envoy name an unknown domain or fail, so their requests may not be limited", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordenvoynotlimited'}}
          - {exp_labels: {severity: warning, job: b}, exp_annotations: {summary: "Calls of Envoy name an unknown domain or fail, so their requests may not be limited", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordenvoynotlimited'}}
  - name: TkcoordUnexpectedDenials
    interval: 15s
    input_series:
      - {series: 'tkcoord_refusals_total{job="prod", policy="api", reason="TOO_LARGE"}', values: '0+1x60'}
      - {series: 'tkcoord_refusals_total{job="prod", policy="api", reason="LIMIT"}', values: '0+9x60'}
    alert_rule_test:
      - {eval_time: 9m, alertname: TkcoordUnexpectedDenials, exp_alerts: []}
      - eval_time: 12m
        alertname: TkcoordUnexpectedDenials
        exp_alerts:
          - {exp_labels: {severity: warning, job: prod, policy: api, reason: TOO_LARGE}, exp_annotations: {summary: "api keeps denying requests with the reason TOO_LARGE, although their keys may have budget left", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordunexpecteddenials'}}
  - name: TkcoordShadowDenials
    interval: 15s
    input_series:
      - {series: 'tkcoord_shadowed_total{job="prod", policy="api", reason="LIMIT"}', values: '0+1x140'}
    alert_rule_test:
      - {eval_time: 29m, alertname: TkcoordShadowDenials, exp_alerts: []}
      - eval_time: 32m
        alertname: TkcoordShadowDenials
        exp_alerts:
          - {exp_labels: {severity: info, job: prod, policy: api}, exp_annotations: {summary: "api is in shadow mode, and allows requests that it would otherwise deny", runbook_url: 'https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordshadowdenials'}}
