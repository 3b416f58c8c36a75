# Alerts for Prometheus, each with remediation steps. Scrape one cluster's servers under one job, and its agents under
# another, as in prometheus.yaml.
groups:
  - name: mintmark
    rules:
      - alert: MintmarkDown
        expr: up{job=~"mintmark.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} ({{ $labels.job }}) is unreachable"
          description: "Check its log, and run `mintmark doctor` on that host to find the cause."

      # Each restart resets the timers of the other rules. A daemon that exits quickly is rarely scraped, and one
      # before 0.7 exports no start time.
      - alert: MintmarkCrashLooping
        expr: |
          resets(up{job=~"mintmark.*"}[30m]) > 3
            or changes(mintmark_start_timestamp_seconds[30m]) > 3
            or changes(mintmark_agent_start_timestamp_seconds[30m]) > 3
            or resets(mintmark_raft_log_syncs_total[30m]) > 3
            or resets(mintmark_agent_workload_api_connections_accepted_total[30m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} ({{ $labels.job }}) restarted or became unreachable {{ $value }} times in 30 minutes"
          description: "Its log shows why it exits. Revert any recent change of its configuration or package. If it did not restart, check the network."

      # A series starts with its first panic, which increase() would miss.
      - alert: MintmarkTaskPanicked
        expr: |
          mintmark_task_panics_total unless mintmark_task_panics_total == mintmark_task_panics_total offset 1h
            or mintmark_agent_task_panics_total unless mintmark_agent_task_panics_total == mintmark_agent_task_panics_total offset 1h
        labels: {severity: warning}
        annotations:
          summary: "The task `{{ $labels.task }}` panicked on {{ $labels.instance }}, which keeps running"
          description: "This is a bug: report the lines with `panic` in its log. If they recur, remove the task's feature from the configuration."

      - alert: MintmarkCredentialExpiring
        expr: mintmark_expiring_credentials > 0 or mintmark_agent_expiring_credentials > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A credential of {{ $labels.instance }} expires soon or has expired: {{ $labels.setting }}"
          description: "`mintmark doctor` shows which one, and when. Replace it: `mintmark help runbooks/expiry`."

      # Unlike the counter of leader changes, the term survives a restart. A rolling restart needs at most one election per server.
      - alert: MintmarkLeaderUnstable
        expr: max by (job) (changes(mintmark_raft_term[15m])) > 7
        labels: {severity: critical}
        annotations:
          summary: "The servers of {{ $labels.job }} held at least {{ $value }} elections in 15 minutes, and issuance pauses during each"
          description: "Check the servers' logs for crashes, and revert any recent change. Otherwise, `mintmark doctor` shows slow disks and links."

      - alert: MintmarkQuorumLost
        expr: mintmark_quorum_answers == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has lost quorum and cannot issue SVIDs"
          description: "Start the servers that are down. `mintmark cluster status` shows which are reachable."

      # The excluded reasons have their own alerts.
      - alert: MintmarkCannotIssue
        expr: |
          max by (job, member, reason) (
            mintmark_member_can_issue{reason!~"unreachable|no_quorum|sealed|clock_skewed|suspended"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.member }} of {{ $labels.job }} cannot issue SVIDs: {{ $labels.reason }}"
          description: "`mintmark doctor` on any server shows the next step."

      - alert: MintmarkNothingIssued
        expr: |
          sum by (job) (increase(mintmark_svids_refused_total[10m])) > 0
            unless sum by (job) (increase(mintmark_svids_issued_total[10m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "SVIDs are being requested, but the servers of {{ $labels.job }} are not issuing any"
          description: "The `reason` label of mintmark_svids_refused_total is the error code; `mintmark help CODE` explains it."

      - alert: MintmarkSvidsRefused
        expr: sum by (job, kind, reason) (increase(mintmark_svids_refused_total{reason!="MM-1311"}[10m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Some {{ $labels.kind }} SVID requests are being rejected: {{ $labels.reason }}"
          description: "`mintmark help {{ $labels.reason }}` explains the code. `mintmark audit tail` shows the callers."

      # A mass enrolment or a CA rotation sheds load for a few minutes, which needs no action.
      - alert: MintmarkOverloaded
        expr: |
          sum by (job, instance) (
            increase(mintmark_limit_hits_total{limit="limits.queue_wait"}[5m])
              or increase(mintmark_api_connections_refused_total{reason="overload"}[5m])
          ) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded and is shedding requests"
          description: "Agents retry, and expiring SVIDs are renewed first. Add a server or CPU. Do not restart it: its agents would all reconnect."

      - alert: MintmarkCpuHeadroomLow
        expr: rate(mintmark_cpu_seconds_total[5m]) / mintmark_cpu_limit_cores > 0.5
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its CPU"
          description: "A rotation or the loss of a server could overload it. Raise its CPU limit or add cores: `mintmark help runbooks/overload`."

      - alert: MintmarkConnectionsRefused
        expr: increase(mintmark_api_connections_refused_total{reason!="overload"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is refusing connections: the limit `{{ $labels.reason }}` is reached"
          description: "`mintmark doctor` names the setting. If the clients are legitimate, raise it and restart one server at a time."

      - alert: MintmarkRateLimited
        expr: increase(mintmark_limit_hits_total{limit!="limits.queue_wait"}[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is rejecting requests because of `{{ $labels.limit }}`"
          description: "If the callers are legitimate, raise that setting and restart one server at a time."

      # Use the value from the server that has seen the newest authority.
      - alert: MintmarkAuthorityNotRotated
        expr: time() - max by (job, authority) (mintmark_ca_rotation_due_timestamp_seconds) > 600
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.authority }} authority should have been rotated {{ $value | humanizeDuration }} ago"
          description: "Issuance stops when it expires. `mintmark authority list` shows its successor, and the leader's log shows what is blocking the rotation."

      # The value is the time left.
      - alert: MintmarkUpstreamFailing
        expr: |
          (mintmark_upstream_failing_since_timestamp_seconds > 0) * 0
            + ignoring (cause) group_left clamp_min(mintmark_upstream_issuance_until_timestamp_seconds - time(), 0)
        labels: {severity: critical}
        annotations:
          summary: "The upstream CA is failing to sign ({{ $labels.cause }}); issuance stops in {{ $value | humanizeDuration }}"
          description: "`mintmark doctor` shows the error and the time of the first failure. See `mintmark help runbooks/upstream-down`."

      - alert: MintmarkImportDue
        expr: |
          min by (job) (clamp_min(mintmark_upstream_issuance_until_timestamp_seconds - time(), 0)
            and mintmark_upstream_import_due == 1)
        labels: {severity: warning}
        annotations:
          summary: "The offline CA must sign a new authority; issuance stops in {{ $value | humanizeDuration }}"
          description: "Run `mintmark authority csr`, have the CSR signed, and run `mintmark authority import FILE`."

      - alert: MintmarkBundleNotPublished
        expr: increase(mintmark_bundle_publish_failures_total[5m]) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write the trust bundle to its ConfigMap"
          description: "Check its log for the cause. Once the authorities in the ConfigMap are rotated out, new agents cannot authenticate the servers."

      - alert: MintmarkNoBackup
        expr: abs(time() - max by (job) (mintmark_backup_last_timestamp_seconds)) > 8 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The servers of {{ $labels.job }} have no backup from the last week"
          description: "Create one with `mintmark backup create`. If backups are scheduled, check the servers' logs for errors."

      - alert: MintmarkBackupsFailing
        expr: abs(time() - mintmark_backup_stored_timestamp_seconds) > 2 * (mintmark_backup_interval_seconds > 0) + 120
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no correctly dated backup from its last two periods"
          description: "Run `mintmark doctor` on that server, which shows why its scheduled backups fail. Otherwise, check its clock."

      - alert: MintmarkIssuingHeld
        expr: max by (job) (mintmark_issuing_held) == 1
        labels: {severity: critical}
        annotations:
          summary: "The servers of {{ $labels.job }} have stopped issuing, because agents hold SVIDs that the servers have no record of"
          description: "See `mintmark help MM-1325` for recovery steps."

      - alert: MintmarkEmergency
        expr: max by (job) (mintmark_unconfirmed_emergencies) > 0
        labels: {severity: critical}
        annotations:
          summary: "An operator declared an emergency in {{ $labels.job }} and performed a critical action without approval"
          description: "`mintmark request list` shows it. If it was legitimate, have another operator run `mintmark request approve ID`. If not, run `mintmark operator suspend` for the operator who performed it."

      - alert: MintmarkEmergencyUnconfirmed
        expr: max by (job) (mintmark_unconfirmed_emergencies) > 0
        for: 12h
        labels: {severity: warning}
        annotations:
          summary: "A critical action performed without approval in {{ $labels.job }} is still unconfirmed"
          description: "`mintmark request list` shows it. If it was legitimate, have another operator run `mintmark request approve ID`."

      - alert: MintmarkDiskNearlyFull
        expr: mintmark_data_free_bytes / mintmark_data_size_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} left"
          description: "A server with a full disk stops. Free up space on the file system that holds its data_dir."

      # The server computes the forecast from the audit log itself, so it needs no history in Prometheus.
      - alert: MintmarkAuditLogFillsDisk
        expr: (mintmark_audit_disk_full_timestamp_seconds > 0) - time() < 14 * 86400
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The audit log will fill the disk of {{ $labels.instance }} within two weeks"
          description: "A server with a full disk stops. `mintmark doctor` shows how much space to add, or how to keep fewer events on it."

      # The archive is too slow if it lacks more than the last hour's events.
      - alert: MintmarkAuditArchiveFailing
        expr: >-
          mintmark_audit_archive_healthy == 0
          or mintmark_audit_archive_pending_events > mintmark_audit_leaves - mintmark_audit_leaves offset 1h
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The audit archive is failing or behind on {{ $labels.instance }}"
          description: >-
            Issuance continues, but old events stay on the servers.
            {{ with printf "(mintmark_audit_disk_full_timestamp_seconds{instance=%q} > 0) - time()" $labels.instance | query -}}
            The disk will be full in {{ . | first | value | humanizeDuration }}. {{ end -}}
            Run `mintmark doctor` for the cause.

      # A new sink has ten minutes to catch up on existing events.
      - alert: MintmarkAuditSinkBehind
        expr: time() - (mintmark_audit_sink_first_missing_timestamp_seconds > 0) > 900
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "An audit sink is {{ $value | humanizeDuration }} behind on {{ $labels.instance }}: {{ $labels.sink }}"
          description: "Issuance continues, and no events are lost. Check the leader's log for delivery errors, or this server's log for a file sink."

      # Use the value from the server that has seen the newest cosignatures.
      - alert: MintmarkWitnessesMissing
        expr: min by (job) (mintmark_witness_quorum_late) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Too few witnesses are cosigning the audit log of {{ $labels.job }}"
          description: "`mintmark cluster witnesses` shows which are missing, and why. In strict mode, new identities are refused until enough witnesses cosign."

      - alert: MintmarkFinding
        expr: |
          time() - max by (job, rule, level) (
            mintmark_detection_last_finding_timestamp_seconds{level=~"medium|high|critical"}) < 3600
        labels: {severity: warning}
        annotations:
          summary: "The detection rule {{ $labels.rule }} matched events in the audit log of {{ $labels.job }}"
          description: "`mintmark audit detect --since 2h` shows the findings. If it is an incident, open one with `mintmark incident create`."

      - alert: MintmarkIncidentDeadline
        expr: max by (job, incident, duty) (mintmark_incident_deadline_timestamp_seconds) - time() < 12 * 3600
        labels: {severity: critical}
        annotations:
          summary: "Incident {{ $labels.incident }} of {{ $labels.job }}: the deadline for duty {{ $labels.duty }} is in {{ $value | humanizeDuration }}"
          description: "`mintmark incident show {{ $labels.incident }}` shows the notes. When the duty is complete, run `mintmark incident note {{ $labels.incident }} TEXT --done {{ $labels.duty }}`."

      - alert: MintmarkGrantReviewDue
        expr: max by (job) (mintmark_grant_review_due_timestamp_seconds > 0) - time() < 7 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A grant in {{ $labels.job }} lapses in {{ $value | humanizeDuration }} unless a reviewer confirms it"
          description: "`mintmark access review` lists it. Confirm it with `mintmark access confirm ID`, or let it lapse."

      - alert: MintmarkSecretRotationOverdue
        expr: time() - max by (job) (mintmark_secret_rotation_due_timestamp_seconds > 0) > 0
        labels: {severity: warning}
        annotations:
          summary: "A secret in {{ $labels.job }} should have been rotated {{ $value | humanizeDuration }} ago"
          description: "`mintmark secret list --overdue` shows the secret and its owner. Store a new value with `mintmark secret rotate NAME`."

      # The margin allows for node turnover. The last hour's maximum keeps a loss visible after the nodes have departed, and
      # the number of records caps it after evictions. Servers before 0.6 export only that number.
      - alert: MintmarkAgentsMissing
        expr: >-
          max by (job) (max_over_time(mintmark_expected_agents[1h]) < mintmark_streaming_agents or mintmark_streaming_agents)
          > 1.1 * sum by (job) (mintmark_agent_push_streams) + 1
          unless max by (job) (mintmark_quorum_answers) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Only some of the {{ $value }} agents of {{ $labels.job }} are connected"
          description: "Many nodes disconnected within a short time. `mintmark agent list` shows each agent's name and host, and when it was last seen. Start those that are down. If they were retired, this alert ends an hour after their SVIDs expire."

      # Agents cannot connect to a server that started without a quorum. This rule and the previous one would blame the nodes.
      - alert: MintmarkAllAgentsMissing
        expr: >-
          max by (job) (mintmark_streaming_agents) > 0 unless sum by (job) (mintmark_agent_push_streams) > 0
          unless max by (job) (mintmark_quorum_answers) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "None of the {{ $value }} agents of {{ $labels.job }} is connected"
          description: "Workloads keep their identities until they expire, and new workloads receive none. Check the network between agents and servers, and run `mintmark doctor` on an agent's node to see why it cannot connect."

      # Only a running agent reports this, so it needs no margin for retired nodes.
      - alert: MintmarkAgentDisconnected
        expr: mintmark_agent_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The agent {{ $labels.instance }} is not connected to any server"
          description: "It cannot renew SVIDs or receive revocations. Run `mintmark doctor` on its node, and see `mintmark help runbooks/agent-offline`."

      - alert: MintmarkAgentSvidExpired
        expr: mintmark_agent_svid_expiry_timestamp_seconds < time()
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The agent {{ $labels.instance }} failed to renew its own SVID"
          description: "It cannot renew its workloads' SVIDs either. Its log shows which servers it tried."

      # increase() is unsuitable, because the SVID may already be counted in an agent's first scrape.
      - alert: MintmarkSvidOutsideLog
        expr: max_over_time(mintmark_agent_svids_outside_log_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "The agent {{ $labels.instance }} received an SVID that is not in the audit log"
          description: "An authority's key may be in use outside the cluster. See `mintmark help MM-2031` for next steps."

      # A clock is also unusable until it has been compared with a quorum. A skewed one recovers at an offset of 4 s.
      - alert: MintmarkClockWrong
        expr: mintmark_clock_good == 0 and abs(mintmark_clock_offset_seconds) > 4
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The clock of {{ $labels.instance }} is skewed, so it cannot be the leader or issue SVIDs"
          description: "Check time synchronization on that host."

      - alert: MintmarkServersDiffer
        expr: mintmark_differing_members > 0
        labels: {severity: critical}
        annotations:
          summary: "The state of {{ $labels.instance }} has diverged from {{ $value }} of the other servers"
          description: "The log shows which server will stop. To replace it, follow the guide \"Replacing a server\"."

      - alert: MintmarkClusterSplit
        expr: mintmark_split_servers > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} sees {{ $value }} of its cluster's servers running as a separate cluster with the same identities"
          description: "Neither cluster sees the other's revocations. `mintmark doctor` shows which servers to stop; see `mintmark help runbooks/split-cluster` to rejoin them."

      - alert: MintmarkSealed
        expr: mintmark_vault_sealed == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is sealed: it has no key-encryption key and cannot sign"
          description: "`mintmark doctor` shows which key service is failing, or where the local key belongs. The server unseals automatically once that is fixed. Do not restart the other servers."

      - alert: MintmarkKeyServiceFailing
        expr: mintmark_kek_copy_failing_since_timestamp_seconds > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been unable to unwrap its key-encryption key with {{ $labels.key_service }} since {{ $value | humanizeTimestamp }}: {{ $labels.cause }}"
          description: "A running server keeps issuing, but needs one working key service to restart. `mintmark doctor` shows the error and the next step."

      - alert: MintmarkKekMigrationFailing
        expr: mintmark_kek_migration_failing == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot migrate its key-encryption key"
          description: "The previous key still seals its vault, so keep that key. `mintmark doctor` shows the error."
