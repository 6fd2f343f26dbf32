# Prometheus alerts. docs/reference/alerts.md explains what each one means and what to do.
# Severities: critical needs action now, warning needs action today, and info needs none.
#
# One outage fires one alert. The rules for its symptoms exclude the series ALERTS of TkcoordClusterDown
# and TkcoordNodeUnhealthy, which exists from the moment when those alerts begin to wait. The rules
# for Envoy exclude only the unhealthy node itself, because an Envoy that other nodes refuse limits nothing.
groups:
  - name: tkcoord
    rules:
      - alert: TkcoordLimitExceeded
        expr: tkcoord_policy_worst_overshoot > 0
        labels: {severity: critical}
        annotations:
          summary: "Policy {{ $labels.policy }} admitted more than its limit, which violates the guarantee"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordlimitexceeded
      - alert: TkcoordClusterDown
        expr: >-
          (max by (job) (max_over_time(tkcoord_node_deciding[1d])) unless on (job) tkcoord_node_deciding == 1)
          or absent_over_time(tkcoord_node_deciding[1d])
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            No node of the cluster gets requests decided, or none is being scraped.
            {{- range printf `max by (cause) (tkcoord_health_condition{job=%q, stops_service="true"}) > 0` $labels.job | query | sortByLabel "cause" }}
            Cause: {{ .Labels.cause }}.{{ end }}
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordclusterdown
      - alert: TkcoordNodeUnhealthy
        expr: >-
          max by (job) (
            tkcoord_health_condition{stops_service="true", cause!="drained"} > 0
            unless (tkcoord_health_condition{cause="region-not-ready"} and on (job) tkcoord_parent_unreachable > 0)
          )
          unless on (job) ALERTS{alertname="TkcoordClusterDown"}
          unless on (job) tkcoord_alarms{kind="digest"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            Some nodes are not ready, or get no requests decided.
            {{- range printf `tkcoord_health_condition{job=%q, stops_service="true"} > 0` $labels.job | query | sortByLabel "instance" }}
            {{ .Labels.instance }}: {{ .Labels.cause }}.{{ end }}
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordnodeunhealthy
      - alert: TkcoordAlarm
        expr: >-
          max by (job, kind) (tkcoord_alarms) > 0
          unless on (job) ALERTS{alertname="TkcoordClusterDown"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The cluster has raised an alarm ({{ $labels.kind }}): see tkcoord status"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordalarm
      - alert: TkcoordParentUnreachable
        expr: >-
          max by (job) (tkcoord_parent_unreachable) > 0
          unless on (job) ALERTS{alertname="TkcoordClusterDown"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The region cannot reach its parent, and has only half of each delegated key"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordparentunreachable
      - alert: TkcoordEnvoyRefused
        expr: >-
          (sum by (job, instance) (rate(tkcoord_handshake_failures_total{listener="envoy"}[2m])) > 0
          or sum by (job, instance) (rate(tkcoord_envoy_refused_total[2m])) > 0)
          unless on (job) ALERTS{alertname="TkcoordClusterDown"}
          unless on (job, instance) tkcoord_health_condition{stops_service="true"} > 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses an Envoy, which then limits nothing unless it has failure_mode_deny: see tkcoord doctor refused"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordenvoyrefused
      - alert: TkcoordParentMismatch
        expr: >-
          tkcoord_health_condition{cause="parent-mismatch"} > 0
          unless on (job) ALERTS{alertname=~"TkcoordClusterDown|TkcoordNodeUnhealthy"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The --parent of {{ $labels.instance }} differs from its cluster's: tkcoord status says how"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordparentmismatch
      - alert: TkcoordRegionSilent
        expr: >-
          min by (job, region) (tkcoord_region_silence_milliseconds) > 60000
          unless on (job) ALERTS{alertname="TkcoordClusterDown"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The region {{ $labels.region }} has stopped contacting its parent: see tkcoord region status"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordregionsilent
      - alert: TkcoordEnvoyNotLimited
        expr: >-
          (sum by (job) (rate(tkcoord_envoy_rls_passed_total{reason="unknown_domain"}[2m])) > 0
          or sum by (job) (
            rate(tkcoord_envoy_rls_total{code=~"invalid|unavailable"}[2m])
            unless on (job, instance) tkcoord_health_condition{stops_service="true"} > 0
          ) > 0)
          unless on (job) ALERTS{alertname="TkcoordClusterDown"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Calls of Envoy name an unknown domain or fail, so their requests may not be limited"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordenvoynotlimited
      - alert: TkcoordUnexpectedDenials
        expr: >-
          sum by (job, policy, reason) (rate(tkcoord_refusals_total{reason=~"TOO_LARGE|TOO_MANY_KEYS|LEASED_ELSEWHERE"}[2m])) > 0
          unless on (job) ALERTS{alertname="TkcoordClusterDown"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.policy }} keeps denying requests with the reason {{ $labels.reason }}, although their keys may have budget left"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordunexpecteddenials
      - alert: TkcoordOverloaded
        expr: >-
          rate(tkcoord_admission_shed_total[2m]) > 0
          unless on (job) ALERTS{alertname="TkcoordClusterDown"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is shedding calls of {{ $labels.priority }} priority: its log names the callers"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordoverloaded
      - alert: TkcoordVoterMissing
        # Only the current leader reports this metric.
        expr: >-
          max by (job) (tkcoord_voters_missing) > 0
          unless on (job) ALERTS{alertname=~"TkcoordClusterDown|TkcoordNodeUnhealthy"}
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} voters are unreachable or lagging: losing another one may stop the cluster"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordvotermissing
      - alert: TkcoordLeaderChanges
        expr: >-
          increase(tkcoord_raft_leader_changes_total[1h]) > 8
          unless on (job) ALERTS{alertname="TkcoordClusterDown"}
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen frequent leader changes: a disk, a CPU or the network is too slow"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordleaderchanges
      - alert: TkcoordSlowDisk
        expr: tkcoord_health_condition{cause="disk-slow"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow, which delays all requests whenever a majority needs that node"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordslowdisk
      - alert: TkcoordDiskSpaceLow
        expr: >-
          tkcoord_disk_available_bytes < 4 * tkcoord_disk_needed_bytes
          unless on (job) ALERTS{alertname="TkcoordClusterDown"}
          unless on (job) tkcoord_alarms{kind="disk-space"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running out of disk space"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoorddiskspacelow
      - alert: TkcoordWallClock
        expr: abs(tkcoord_clock_wall_offset_milliseconds) > 1000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The wall clock of {{ $labels.instance }} differs from the cluster clock: check its NTP setup"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordwallclock
      - alert: TkcoordCertificateExpiring
        # 14 days; lower this for short-lived certificates.
        expr: >-
          tkcoord_certificate_expires_in_seconds < 1209600
          unless on (job, instance) tkcoord_health_condition{cause="certificate-expired"} > 0
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} ({{ $labels.certificate }}) expires soon: replace its file"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordcertificateexpiring
      - alert: TkcoordCallerCertificateExpiring
        expr: min by (job, caller, role) (tkcoord_caller_certificate_expires_in_seconds) < 1209600 # 14 days
        labels: {severity: warning}
        annotations:
          summary: "The certificate of the caller {{ $labels.caller }} expires soon: see tkcoord doctor"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordcallercertificateexpiring
      - alert: TkcoordFileInvalid
        expr: max by (job, instance) (tkcoord_health_condition{cause="file-invalid"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "A file of {{ $labels.instance }} is invalid, so a revocation may have no effect and the node may not start again: see tkcoord doctor"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordfileinvalid
      - alert: TkcoordPolicyFileRefused
        expr: max by (job, instance) (tkcoord_health_condition{cause="policy-file-refused"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "The policy file of {{ $labels.instance }} was refused, so the node keeps its earlier policies: see tkcoord doctor"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordpolicyfilerefused
      - alert: TkcoordFileDiffers
        expr: max by (job, instance) (tkcoord_health_condition{cause="file-differs"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A file of {{ $labels.instance }} differs from that of another node, so a revoked credential may still be accepted: see tkcoord doctor"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordfilediffers
      - alert: TkcoordJournalIncomplete
        expr: max by (job, instance) (tkcoord_health_condition{cause=~"journal-missing|journal-failed|journal-gap"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The journal of {{ $labels.instance }} lacks lines, or is not being written: see tkcoord doctor"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordjournalincomplete
      - alert: TkcoordRecoveryHold
        # The second line covers a short hold that begins again and again, because a region is missing.
        # The third covers the holds that do not end by themselves.
        expr: >-
          max by (job) (tkcoord_recovery_hold_remaining_seconds) > 600
          or (max by (job) (tkcoord_recovery_hold_remaining_seconds) > 0 and on (job) tkcoord_health_condition{cause="region-awaited"} > 0)
          or max by (job) (tkcoord_recovery_held_policies > 0 and tkcoord_recovery_hold_remaining_seconds == 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Policies are on hold after a recovery, and deny requests for more than ten minutes or until a region returns: see tkcoord status"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordrecoveryhold
      - alert: TkcoordBackupOld
        # The second line covers a cluster that has run for 26 hours and has no known snapshot at all, and the third covers
        # continuous backups that have failed for five minutes.
        expr: >-
          time() - max by (job) (max_over_time(tkcoord_snapshot_saved_seconds[7d])) > 93600
          or (max by (job) (tkcoord_raft_leading offset 26h) unless max by (job) (max_over_time(tkcoord_snapshot_saved_seconds[7d])))
          or max by (job) (min_over_time(tkcoord_health_condition{cause=~"backup-failed|rolled-back"}[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "No snapshot has been saved for more than a day, or a node's continuous backups fail: see tkcoord doctor"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordbackupold
      - alert: TkcoordAccessRefused
        expr: rate(tkcoord_access_refused_total[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps receiving calls that the caller's role does not allow (enforced: {{ $labels.enforced }})"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordaccessrefused
      - alert: TkcoordHandshakesFailing
        expr: >-
          rate(tkcoord_handshake_failures_total{listener!="envoy"}[2m]) > 0
          unless on (job) ALERTS{alertname=~"TkcoordClusterDown|TkcoordNodeUnhealthy"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Handshakes on the {{ $labels.listener }} listener of {{ $labels.instance }} keep failing ({{ $labels.cause }}): see tkcoord doctor refused"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordhandshakesfailing
      - alert: TkcoordKeysNearlyFull
        expr: tkcoord_policy_keys > 0.9 * tkcoord_policy_max_keys
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.policy }} is close to maxKeys, beyond which new keys are not counted exactly"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordkeysnearlyfull
      - alert: TkcoordStateFull
        expr: max by (job) (tkcoord_health_condition{cause=~"state-full|state-nearly-full|paid-reserve-low|too-many-keys"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A policy or a caller has used up most or all of its part of the maximum state size: tkcoord status names it"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordstatefull
      - alert: TkcoordMemoryLow
        expr: tkcoord_health_condition{cause="memory-low"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has too little memory for the maximum state size, so a flood of keys can end the node"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordmemorylow
      - alert: TkcoordBoundNearlyFull
        expr: tkcoord_bound_used{bound!="state_bytes"} > 0.6 * tkcoord_bound_limit
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The bound {{ $labels.bound }} is nearly full at {{ $labels.instance }}: its largest caller will soon be refused"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordboundnearlyfull
      - alert: TkcoordBoundReached
        expr: increase(tkcoord_bound_refused_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses a caller that has reached its part of the bound {{ $labels.bound }}"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordboundreached
      - alert: TkcoordEdgeDisconnected
        expr: >-
          tkcoord_edge_cluster_unreachable_ratio == 1
          unless on () ALERTS{alertname="TkcoordClusterDown"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The edge {{ $labels.instance }} cannot reach any node: it spends its leased credits, then applies its fail policy"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordedgedisconnected
      - alert: TkcoordNearlySpent
        # Only regions have the last series. Their capacity is their escrow, and not the limit.
        expr: >-
          max by (job, policy) (tkcoord_policy_used > 0.95 * tkcoord_policy_capacity)
          unless on (job) tkcoord_parent_unreachable
        for: 5m
        labels: {severity: info}
        annotations:
          summary: "The active keys of {{ $labels.policy }} together have used more than 95 % of their limits"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordnearlyspent
      - alert: TkcoordShadowDenials
        expr: sum by (job, policy) (rate(tkcoord_shadowed_total[5m])) > 0
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.policy }} is in shadow mode, and allows requests that it would otherwise deny"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#tkcoordshadowdenials
