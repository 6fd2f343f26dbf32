# Alerts for Prometheus. docs/alerts.md says for each what it means and what to do.
# critical: somebody must act now. warning: today. info: it is good to know.
groups:
  - name: tkcoord
    rules:
      - alert: TkcoordLimitExceeded
        expr: tkcoord_policy_worst_overshoot > 0
        labels: {severity: critical}
        annotations:
          summary: "More was admitted than the limit of {{ $labels.policy }}: the guarantee was broken"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordlimitexceeded
      - alert: TkcoordNoLeader
        expr: absent(tkcoord_raft_leading == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node leads, or none is scraped: nothing new is granted"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordnoleader
      - alert: TkcoordAlarm
        expr: tkcoord_alarms > 0
        labels: {severity: critical}
        annotations:
          summary: "The cluster has raised an alarm ({{ $labels.kind }}): see tkcoord status"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordalarm
      - alert: TkcoordUndecided
        expr: rate(tkcoord_undecided_total[2m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} answers checks by --fail, because nobody can decide"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordundecided
      - alert: TkcoordParentUnreachable
        expr: tkcoord_parent_unreachable > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The region of {{ $labels.instance }} is cut off from its parent: it has only reserves"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordparentunreachable
      - alert: TkcoordVoterMissing
        expr: max by (job) (tkcoord_voters_missing) > 0 # told by the leader, which may change
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} voters are gone or behind: the loss of another one may stop the cluster"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordvotermissing
      - alert: TkcoordNotReady
        expr: tkcoord_node_ready == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} should not be sent traffic: /readyz says why"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordnotready
      - alert: TkcoordNotDeciding
        expr: tkcoord_node_deciding == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can have nothing decided: at all nodes at once, a majority is missing"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordnotdeciding
      - alert: TkcoordLeaderChanges
        expr: increase(tkcoord_raft_leader_changes_total[1h]) > 8
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} saw many leaders: a disk, a processor or the network is too slow"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordleaderchanges
      - alert: TkcoordSlowDisk
        expr: histogram_quantile(0.99, rate(tkcoord_log_store_write_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Writes to the log of {{ $labels.instance }} take long: near --heartbeat they cost elections"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordslowdisk
      - alert: TkcoordWallClock
        expr: abs(tkcoord_clock_wall_offset_milliseconds) > 1000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The wall clock of {{ $labels.instance }} differs from the cluster's: see to its NTP"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordwallclock
      - alert: TkcoordCertificateExpiring
        expr: tkcoord_certificate_expires_in_seconds < 1209600 # 14 days; take less where certificates live shorter
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} ({{ $labels.certificate }}) ends soon: replace its file"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordcertificateexpiring
      - alert: TkcoordDenyListInvalid
        expr: tkcoord_deny_list_invalid > 0
        labels: {severity: warning}
        annotations:
          summary: "The deny list of {{ $labels.instance }} is invalid, so a certificate may not be revoked: see tkcoord cert connected"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoorddenylistinvalid
      - alert: TkcoordBackupOld
        expr: time() - max by (job) (max_over_time(tkcoord_snapshot_saved_seconds[7d])) > 93600 # 26 hours
        labels: {severity: warning}
        annotations:
          summary: "Nobody has saved a snapshot for more than a day, and before that somebody did"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordbackupold
      - alert: TkcoordAccessRefused
        expr: rate(tkcoord_access_refused_total[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Somebody keeps calling {{ $labels.instance }} for what his role does not allow (enforced: {{ $labels.enforced }})"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordaccessrefused
      - alert: TkcoordKeysNearlyFull
        expr: tkcoord_policy_keys > 0.9 * tkcoord_policy_max_keys
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.policy }} has nearly as many keys as it may have: then new ones are refused"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordkeysnearlyfull
      - alert: TkcoordEdgeDisconnected
        expr: tkcoord_edge_cluster_unreachable_ratio == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The edge {{ $labels.instance }} reaches no node: it admits what it holds, and then by its fail policy"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordedgedisconnected
      - alert: TkcoordNearlySpent
        expr: tkcoord_policy_outstanding > 0.95 * tkcoord_policy_capacity
        for: 5m
        labels: {severity: info}
        annotations:
          summary: "Edges hold nearly all of {{ $labels.policy }}: its limit is about to bite"
          runbook_url: https://github.com/tkcoord/tkcoord/blob/main/docs/alerts.md#tkcoordnearlyspent
