# promtool test rules alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a server that lost its quorum is named once a minute has passed
    interval: 1m
    input_series:
      - {series: 'mintmark_quorum_answers{job="mintmark-server", instance="ca1"}', values: '1 1 0x10'}
      - {series: 'mintmark_quorum_answers{job="mintmark-server", instance="ca2"}', values: '1x12'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MintmarkQuorumLost}
      - eval_time: 3m
        alertname: MintmarkQuorumLost
        exp_alerts:
          - exp_labels: {severity: critical, job: mintmark-server, instance: ca1}
            exp_annotations:
              summary: ca1 has lost quorum and cannot issue SVIDs
              description: Start the servers that are down. `mintmark cluster status` shows which are reachable.

  - name: nothing is issued although SVIDs are asked for
    interval: 1m
    input_series:
      - {series: 'mintmark_svids_refused_total{job="a", instance="ca1", kind="x509", reason="MM-1303"}', values: '0+1x40'}
      - {series: 'mintmark_svids_issued_total{job="a", instance="ca2", kind="x509"}', values: '0+1x10 10x30'}
      # Denials alone are not an outage …
      - {series: 'mintmark_svids_refused_total{job="b", instance="ca3", kind="jwt", reason="MM-1303"}', values: '0+1x40'}
      - {series: 'mintmark_svids_issued_total{job="b", instance="ca3", kind="x509"}', values: '0+1x40'}
      # … and neither is an absence of requests.
      - {series: 'mintmark_svids_issued_total{job="c", instance="ca4", kind="x509"}', values: '5x40'}
    alert_rule_test:
      - {eval_time: 12m, alertname: MintmarkNothingIssued}
      - eval_time: 30m
        alertname: MintmarkNothingIssued
        exp_alerts:
          - exp_labels: {severity: critical, job: a}
            exp_annotations:
              summary: SVIDs are being requested, but the servers of a are not issuing any
              description: The `reason` label of mintmark_svids_refused_total is the error code; `mintmark help CODE` explains it.
      - eval_time: 30m
        alertname: MintmarkSvidsRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: a, kind: x509, reason: MM-1303}
            exp_annotations:
              summary: "Some x509 SVID requests are being rejected: MM-1303"
              description: "`mintmark help MM-1303` explains the code. `mintmark audit tail` shows the callers."
          - exp_labels: {severity: warning, job: b, kind: jwt, reason: MM-1303}
            exp_annotations:
              summary: "Some jwt SVID requests are being rejected: MM-1303"
              description: "`mintmark help MM-1303` explains the code. `mintmark audit tail` shows the callers."

  - name: short CPU headroom is reported until the limit is raised, and a rotation is not
    interval: 1m
    input_series:
      - {series: 'mintmark_cpu_seconds_total{job="a", instance="ca1"}', values: '0+18x50'}
      - {series: 'mintmark_cpu_limit_cores{job="a", instance="ca1"}', values: '0.5x40 1x9'}
      - {series: 'mintmark_cpu_seconds_total{job="a", instance="ca2"}', values: '0+12x25 325+25x24'}
      - {series: 'mintmark_cpu_limit_cores{job="a", instance="ca2"}', values: '0.5x50'}
    alert_rule_test:
      - eval_time: 40m
        alertname: MintmarkCpuHeadroomLow
        exp_alerts:
          - exp_labels: {severity: warning, job: a, instance: ca1}
            exp_annotations:
              summary: ca1 is using 60% of its CPU
              description: "A rotation or the loss of a server could overload it. Raise its CPU limit or add cores: `mintmark help runbooks/overload`."
      - {eval_time: 42m, alertname: MintmarkCpuHeadroomLow}

  - name: lasting overload and limits are reported, and a burst is not
    interval: 1m
    input_series:
      - {series: 'mintmark_limit_hits_total{job="a", instance="ca1", limit="limits.queue_wait"}', values: '0+50x30'}
      - {series: 'mintmark_svids_refused_total{job="a", instance="ca1", kind="x509", reason="MM-1311"}', values: '0+50x30'}
      - {series: 'mintmark_api_connections_refused_total{job="a", instance="ca2", reason="overload"}', values: '0+9x30'}
      - {series: 'mintmark_api_connections_refused_total{job="a", instance="ca3", reason="listener"}', values: '0+1x30'}
      - {series: 'mintmark_limit_hits_total{job="a", instance="ca3", limit="limits.attempts_per_second"}', values: '0+1x30'}
      - {series: 'mintmark_limit_hits_total{job="a", instance="ca4", limit="limits.queue_wait"}', values: '0x13 900+900x2 2700x14'}
      - {series: 'mintmark_api_connections_refused_total{job="a", instance="ca4", reason="address"}', values: '0x13 40x17'}
    alert_rule_test:
      - {eval_time: 10m, alertname: MintmarkOverloaded}
      - {eval_time: 19m, alertname: MintmarkSvidsRefused}
      - eval_time: 19m
        alertname: MintmarkOverloaded
        exp_alerts:
          - exp_labels: {severity: warning, job: a, instance: ca1}
            exp_annotations:
              summary: ca1 is overloaded and is shedding requests
              description: "Agents retry, and expiring SVIDs are renewed first. Add a server or CPU. Do not restart it: its agents would all reconnect."
          - exp_labels: {severity: warning, job: a, instance: ca2}
            exp_annotations:
              summary: ca2 is overloaded and is shedding requests
              description: "Agents retry, and expiring SVIDs are renewed first. Add a server or CPU. Do not restart it: its agents would all reconnect."
      - eval_time: 17m
        alertname: MintmarkConnectionsRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: a, instance: ca3, reason: listener}
            exp_annotations:
              summary: "ca3 is refusing connections: the limit `listener` is reached"
              description: "`mintmark doctor` names the setting. If the clients are legitimate, raise it and restart one server at a time."
      - eval_time: 19m
        alertname: MintmarkRateLimited
        exp_alerts:
          - exp_labels: {severity: warning, job: a, instance: ca3, limit: limits.attempts_per_second}
            exp_annotations:
              summary: ca3 is rejecting requests because of `limits.attempts_per_second`
              description: If the callers are legitimate, raise that setting and restart one server at a time.

  - name: an authority that is overdue is reported once, by the server that knows best
    interval: 1m
    input_series:
      - {series: 'mintmark_ca_rotation_due_timestamp_seconds{job="a", instance="ca1", authority="x509"}', values: '600x60'}
      - {series: 'mintmark_ca_rotation_due_timestamp_seconds{job="a", instance="ca2", authority="x509"}', values: '600x60'}
      - {series: 'mintmark_ca_rotation_due_timestamp_seconds{job="a", instance="ca1", authority="jwt"}', values: '600x60'}
      - {series: 'mintmark_ca_rotation_due_timestamp_seconds{job="a", instance="ca2", authority="jwt"}', values: '600x10 86400x50'}
    alert_rule_test:
      - {eval_time: 19m, alertname: MintmarkAuthorityNotRotated}
      - eval_time: 40m
        alertname: MintmarkAuthorityNotRotated
        exp_alerts:
          - exp_labels: {severity: critical, job: a, authority: x509}
            exp_annotations:
              summary: The x509 authority should have been rotated 30m 0s ago
              description: Issuance stops when it expires. `mintmark authority list` shows its successor, and the leader's log shows what is blocking the rotation.

  - name: a cluster without a recent backup is reported once, and one that is held at once
    interval: 1m
    input_series:
      - {series: 'mintmark_backup_last_timestamp_seconds{job="a", instance="ca1"}', values: '0x12000'}
      - {series: 'mintmark_backup_last_timestamp_seconds{job="a", instance="ca2"}', values: '3600x12000'}
      - {series: 'mintmark_issuing_held{job="a", instance="ca1"}', values: '0x12000'}
      - {series: 'mintmark_issuing_held{job="a", instance="ca2"}', values: '0x9 1x12000'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 150h
        exp_samples:
          - {labels: '{alertname="MintmarkIssuingHeld", job="a"}', value: 1}
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 200h
        exp_samples:
          - {labels: '{alertname="MintmarkIssuingHeld", job="a"}', value: 1}
          - {labels: '{alertname="MintmarkNoBackup", job="a"}', value: 1}

  - name: scheduled backups that fail or are misdated are reported within three periods
    interval: 1m
    input_series:
      - {series: 'mintmark_backup_interval_seconds{instance="working"}', values: '3600x200'}
      - {series: 'mintmark_backup_stored_timestamp_seconds{instance="working"}', values: '0+60x200'}
      - {series: 'mintmark_backup_interval_seconds{instance="failing"}', values: '3600x200'}
      - {series: 'mintmark_backup_stored_timestamp_seconds{instance="failing"}', values: '1x200'}
      - {series: 'mintmark_backup_interval_seconds{instance="ahead"}', values: '3600x200'}
      - {series: 'mintmark_backup_stored_timestamp_seconds{instance="ahead"}', values: '86400+60x200'}
      - {series: 'mintmark_backup_interval_seconds{instance="unscheduled"}', values: '0x200'}
      - {series: 'mintmark_backup_stored_timestamp_seconds{instance="unscheduled"}', values: '0x200'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2h
        exp_samples:
          - {labels: '{alertname="MintmarkBackupsFailing", instance="ahead"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 150m
        exp_samples:
          - {labels: '{alertname="MintmarkBackupsFailing", instance="ahead"}', value: 1}
          - {labels: '{alertname="MintmarkBackupsFailing", instance="failing"}', value: 1}

  - name: an emergency is reported at once, and again if nobody confirms it
    interval: 5m
    input_series:
      - {series: 'mintmark_unconfirmed_emergencies{job="a", instance="ca1"}', values: '0 1x160'}
      - {series: 'mintmark_unconfirmed_emergencies{job="b", instance="ca1"}', values: '0 1x140 0x20'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 0m
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="MintmarkEmergency", job="a"}', value: 1}
          - {labels: '{alertname="MintmarkEmergency", job="b"}', value: 1}
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", alertname="MintmarkEmergencyUnconfirmed"})
        eval_time: 11h
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", alertname=~"MintmarkEmergency.*"})
        eval_time: 13h
        exp_samples:
          - {labels: '{alertname="MintmarkEmergency", job="a"}', value: 1}
          - {labels: '{alertname="MintmarkEmergencyUnconfirmed", job="a"}', value: 1}

  - name: a disk with less than a tenth free is reported, and one that does not tell is not
    interval: 1m
    input_series:
      - {series: 'mintmark_data_free_bytes{instance="ca1"}', values: '20 5x20'}
      - {series: 'mintmark_data_size_bytes{instance="ca1"}', values: '100x20'}
      - {series: 'mintmark_data_free_bytes{instance="ca2"}', values: '0x20'}
      - {series: 'mintmark_data_size_bytes{instance="ca2"}', values: '0x20'}
    alert_rule_test:
      - {eval_time: 5m, alertname: MintmarkDiskNearlyFull}
      - eval_time: 10m
        alertname: MintmarkDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, instance: ca1}
            exp_annotations:
              summary: The disk of ca1 has 5% left
              description: A server with a full disk stops. Free up space on the file system that holds its data_dir.

  - name: a disk that the audit log fills in less than two weeks is reported until it is enlarged
    interval: 1m
    input_series:
      # 13 days, then 100 days; 15 days; no forecast.
      - {series: 'mintmark_audit_disk_full_timestamp_seconds{instance="ca1"}', values: '1123200x40 8640000x20'}
      - {series: 'mintmark_audit_disk_full_timestamp_seconds{instance="ca2"}', values: '1296000x60'}
      - {series: 'mintmark_audit_disk_full_timestamp_seconds{instance="ca3"}', values: '0x60'}
    alert_rule_test:
      - {eval_time: 29m, alertname: MintmarkAuditLogFillsDisk}
      - eval_time: 35m
        alertname: MintmarkAuditLogFillsDisk
        exp_alerts:
          - exp_labels: {severity: warning, instance: ca1}
            exp_annotations:
              summary: The audit log will fill the disk of ca1 within two weeks
              description: "A server with a full disk stops. `mintmark doctor` shows how much space to add, or how to keep fewer events on it."
      - {eval_time: 45m, alertname: MintmarkAuditLogFillsDisk}

  - name: a failing archive is reported with the time left, and so is a slow one, but not a brief outage
    interval: 1m
    input_series:
      - {series: 'mintmark_audit_archive_healthy{instance="ca1"}', values: '0x30 1x60'}
      - {series: 'mintmark_audit_disk_full_timestamp_seconds{instance="ca1"}', values: '865200x30 0x60'}
      - {series: 'mintmark_audit_archive_healthy{instance="ca2"}', values: '1x10 0x10 1x70'}
      - {series: 'mintmark_audit_leaves{instance="ca2"}', values: '9000+100x90'}
      - {series: 'mintmark_audit_archive_pending_events{instance="ca2"}', values: '100x90'}
      - {series: 'mintmark_audit_leaves{instance="ca3"}', values: '9000+100x90'}
      - {series: 'mintmark_audit_archive_pending_events{instance="ca3"}', values: '3000+50x90'}
    alert_rule_test:
      - {eval_time: 14m, alertname: MintmarkAuditArchiveFailing}
      - eval_time: 20m
        alertname: MintmarkAuditArchiveFailing
        exp_alerts:
          - exp_labels: {severity: warning, instance: ca1}
            exp_annotations:
              summary: The audit archive is failing or behind on ca1
              description: "Issuance continues, but old events stay on the servers. The disk will be full in 10d 0h 0m 0s. Run `mintmark doctor` for the cause."
      - {eval_time: 70m, alertname: MintmarkAuditArchiveFailing}
      - eval_time: 80m
        alertname: MintmarkAuditArchiveFailing
        exp_alerts:
          - exp_labels: {severity: warning, instance: ca3}
            exp_annotations:
              summary: The audit archive is failing or behind on ca3
              description: "Issuance continues, but old events stay on the servers. Run `mintmark doctor` for the cause."

  - name: a copy of the audit log that stands still is reported, and one that is complete or catches up is not
    interval: 1m
    input_series:
      - {series: 'mintmark_audit_sink_first_missing_timestamp_seconds{instance="ca1", sink="syslog:siem:6514"}', values: '0x5 300x60'}
      - {series: 'mintmark_audit_sink_first_missing_timestamp_seconds{instance="ca1", sink="file:/audit.jsonl"}', values: '0x65'}
      - {series: 'mintmark_audit_sink_first_missing_timestamp_seconds{instance="ca2", sink="syslog:siem:6514"}', values: '0+60x65'}
    alert_rule_test:
      - {eval_time: 29m, alertname: MintmarkAuditSinkBehind}
      - eval_time: 60m
        alertname: MintmarkAuditSinkBehind
        exp_alerts:
          - exp_labels: {severity: warning, instance: ca1, sink: "syslog:siem:6514"}
            exp_annotations:
              summary: "An audit sink is 55m 0s behind on ca1: syslog:siem:6514"
              description: "Issuance continues, and no events are lost. Check the leader's log for delivery errors, or this server's log for a file sink."

  - name: missing witnesses are reported once, unless a server has heard of them
    interval: 1m
    input_series:
      - {series: 'mintmark_witness_quorum_late{job="a", instance="ca1"}', values: '0x5 1x20'}
      - {series: 'mintmark_witness_quorum_late{job="a", instance="ca2"}', values: '0x5 1x20'}
      - {series: 'mintmark_witness_quorum_late{job="b", instance="ca3"}', values: '1x25'}
      - {series: 'mintmark_witness_quorum_late{job="b", instance="ca4"}', values: '0x25'}
    alert_rule_test:
      - {eval_time: 5m, alertname: MintmarkWitnessesMissing}
      - eval_time: 10m
        alertname: MintmarkWitnessesMissing
        exp_alerts:
          - exp_labels: {severity: critical, job: a}
            exp_annotations:
              summary: Too few witnesses are cosigning the audit log of a
              description: "`mintmark cluster witnesses` shows which are missing, and why. In strict mode, new identities are refused until enough witnesses cosign."

  - name: agents count as connected wherever they are connected
    interval: 1m
    input_series:
      - {series: 'mintmark_streaming_agents{job="a", instance="ca1"}', values: '5x40'}
      - {series: 'mintmark_streaming_agents{job="a", instance="ca2"}', values: '5x40'}
      - {series: 'mintmark_agent_push_streams{job="a", instance="ca1"}', values: '3x40'}
      - {series: 'mintmark_agent_push_streams{job="a", instance="ca2"}', values: '2x9 0x30'}
    alert_rule_test:
      - {eval_time: 9m, alertname: MintmarkAgentsMissing}
      - eval_time: 30m
        alertname: MintmarkAgentsMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations:
              summary: Only some of the 5 agents of a are connected
              description: "Many nodes disconnected within a short time. `mintmark agent list` shows each agent's name and host, and when it was last seen. Start those that are down. If they were retired, this alert ends an hour after their SVIDs expire."

  - name: turnover is quiet, and a sudden loss alerts until an hour after the nodes have departed
    interval: 1m
    input_series:
      - {series: 'mintmark_streaming_agents{job="a", instance="ca1"}', values: '3300x240'}
      - {series: 'mintmark_expected_agents{job="a", instance="ca1"}', values: '104x120 73x119'}
      - {series: 'mintmark_agent_push_streams{job="a", instance="ca1"}', values: '100x75 70x164'}
    alert_rule_test:
      - {eval_time: 75m, alertname: MintmarkAgentsMissing}
      - eval_time: 170m
        alertname: MintmarkAgentsMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations:
              summary: Only some of the 104 agents of a are connected
              description: "Many nodes disconnected within a short time. `mintmark agent list` shows each agent's name and host, and when it was last seen. Start those that are down. If they were retired, this alert ends an hour after their SVIDs expire."
      - {eval_time: 185m, alertname: MintmarkAgentsMissing}

  - name: a cluster without a single connected agent is critical, unless its agents keep no stream
    interval: 1m
    input_series:
      - {series: 'mintmark_streaming_agents{job="a", instance="ca1"}', values: '5x40'}
      - {series: 'mintmark_streaming_agents{job="a", instance="ca2"}', values: '5x40'}
      - {series: 'mintmark_agent_push_streams{job="a", instance="ca1"}', values: '3x9 0x30'}
      - {series: 'mintmark_agent_push_streams{job="a", instance="ca2"}', values: '2x9 0x30'}
      - {series: 'mintmark_streaming_agents{job="b", instance="ca3"}', values: '5x40'}
      - {series: 'mintmark_agent_push_streams{job="b", instance="ca3"}', values: '1x40'}
      - {series: 'mintmark_streaming_agents{job="spire", instance="ca4"}', values: '0x40'}
      - {series: 'mintmark_agent_push_streams{job="spire", instance="ca4"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 9m, alertname: MintmarkAllAgentsMissing}
      - eval_time: 30m
        alertname: MintmarkAllAgentsMissing
        exp_alerts:
          - exp_labels: {severity: critical, job: a}
            exp_annotations:
              summary: None of the 5 agents of a is connected
              description: "Workloads keep their identities until they expire, and new workloads receive none. Check the network between agents and servers, and run `mintmark doctor` on an agent's node to see why it cannot connect."

  - name: an SVID outside the log is reported from the first scrape until an hour after the agent was restarted
    interval: 1m
    input_series:
      # The SVID is already counted in a new agent's first scrape.
      - {series: 'mintmark_agent_svids_outside_log_total{instance="a"}', values: '1x200'}
      # An agent that restarted and immediately received another unlogged SVID …
      - {series: 'mintmark_agent_svids_outside_log_total{instance="b"}', values: '0x5 1x80 1x120'}
      # … or none.
      - {series: 'mintmark_agent_svids_outside_log_total{instance="c"}', values: '0x5 1x80 0x120'}
      - {series: 'mintmark_agent_svids_outside_log_total{instance="d"}', values: '0x200'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="MintmarkSvidOutsideLog"})
        eval_time: 1m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}
      - expr: count by (instance) (ALERTS{alertname="MintmarkSvidOutsideLog"})
        eval_time: 2h
        exp_samples:
          - {labels: '{instance="a"}', value: 1}
          - {labels: '{instance="b"}', value: 1}
          - {labels: '{instance="c"}', value: 1}
      - expr: count by (instance) (ALERTS{alertname="MintmarkSvidOutsideLog"})
        eval_time: 3h
        exp_samples:
          - {labels: '{instance="a"}', value: 1}
          - {labels: '{instance="b"}', value: 1}

  - name: a member that cannot issue is named once, with the reason
    interval: 1m
    input_series:
      - {series: 'mintmark_member_can_issue{instance="a", member="1", reason="none"}', values: '1x5'}
      - {series: 'mintmark_member_can_issue{instance="a", member="2", reason="leader_unreachable"}', values: '0x5'}
      - {series: 'mintmark_member_can_issue{instance="b", member="1", reason="unreachable"}', values: '0x5'}
      - {series: 'mintmark_member_can_issue{instance="b", member="2", reason="leader_unreachable"}', values: '0x5'}
    promql_expr_test:
      - expr: count by (alertname, member, reason) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="MintmarkCannotIssue", member="2", reason="leader_unreachable"}', value: 1}

  - name: a crash loop is reported even if every scrape succeeds, but an upgrade and its rollback are not
    interval: 1m
    input_series:
      - {series: 'up{job="mintmark-rarely-up"}', values: '1 0x4 1 0x4 1 0x4 1 0x4'}
      - {series: 'mintmark_start_timestamp_seconds{job="mintmark-server"}', values: '0+60x4 240x15'}
      - {series: 'mintmark_raft_term{job="mintmark-server"}', values: '1+12x20'}
      - {series: 'mintmark_agent_start_timestamp_seconds{job="mintmark-agent"}', values: '0+60x4 240x15'}
      - {series: 'mintmark_start_timestamp_seconds{job="mintmark-upgraded"}', values: '0x9 _ 600 600 _ 780x6'}
      - {series: 'mintmark_raft_log_syncs_total{job="mintmark-old", instance="a"}', values: '9 3 5 2 7 4 3x14'}
      - {series: 'mintmark_agent_workload_api_connections_accepted_total{job="mintmark-old"}', values: '9 3 5 2 7 4 3x14'}
      - {series: 'up{job="mintmark-upgraded"}', values: '1x9 0 1 1 0 1x6'}
      - {series: 'mintmark_raft_term{job="mintmark-upgraded"}', values: '1x9 2+1x5 7x4'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MintmarkCrashLooping", job="mintmark-rarely-up"}', value: 1}
          - {labels: '{alertname="MintmarkCrashLooping", job="mintmark-server"}', value: 1}
          - {labels: '{alertname="MintmarkCrashLooping", job="mintmark-agent"}', value: 1}
          - {labels: '{alertname="MintmarkCrashLooping", job="mintmark-old"}', value: 2}
          - {labels: '{alertname="MintmarkLeaderUnstable", job="mintmark-server"}', value: 1}

  - name: a panic is reported for an hour, and a credential until it is replaced
    interval: 1m
    input_series:
      - {series: 'mintmark_task_panics_total{instance="once"}', values: '1x70'}
      - {series: 'mintmark_agent_task_panics_total{instance="again"}', values: '1x30 2x39'}
      - {series: 'mintmark_expiring_credentials{instance="kept"}', values: '1x70'}
      - {series: 'mintmark_agent_expiring_credentials{instance="replaced"}', values: '1x20 stale'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="MintmarkTaskPanicked"}', value: 2}
          - {labels: '{alertname="MintmarkCredentialExpiring"}', value: 2}
      - expr: count by (instance) (ALERTS)
        eval_time: 70m
        exp_samples:
          - {labels: '{instance="again"}', value: 1}
          - {labels: '{instance="kept"}', value: 1}

  - name: daemons that are down, sealed, wrong or expired are named
    interval: 1m
    input_series:
      - {series: 'up{job="mintmark-agent", instance="a"}', values: '0x20'}
      - {series: 'up{job="node", instance="b"}', values: '0x20'}
      - {series: 'mintmark_agent_svid_expiry_timestamp_seconds{instance="a"}', values: '120x20'}
      - {series: 'mintmark_agent_svid_expiry_timestamp_seconds{instance="b"}', values: '3600x20'}
      - {series: 'mintmark_agent_svids_outside_log_total{instance="a"}', values: '0x5 1x15'}
      - {series: 'mintmark_agent_svids_outside_log_total{instance="b"}', values: '0x20'}
      - {series: 'mintmark_bundle_publish_failures_total{instance="a"}', values: '0+2x20'}
      - {series: 'mintmark_bundle_publish_failures_total{instance="b"}', values: '5x20'}
      - {series: 'mintmark_clock_good{instance="a"}', values: '0x20'}
      - {series: 'mintmark_clock_good{instance="b"}', values: '1x20'}
      - {series: 'mintmark_clock_good{instance="unknown"}', values: '0x20'}
      - {series: 'mintmark_clock_offset_seconds{instance="a"}', values: '-4.5x20'}
      - {series: 'mintmark_clock_offset_seconds{instance="b"}', values: '4.5x20'}
      - {series: 'mintmark_clock_offset_seconds{instance="unknown"}', values: '0x20'}
      - {series: 'mintmark_agent_connected{instance="a"}', values: '0x20'}
      - {series: 'mintmark_agent_connected{instance="b"}', values: '1x7 0x12'}
      - {series: 'mintmark_differing_members{instance="a"}', values: '1x20'}
      - {series: 'mintmark_differing_members{instance="b"}', values: '0x20'}
      - {series: 'mintmark_split_servers{instance="a"}', values: '2x20'}
      - {series: 'mintmark_split_servers{instance="b"}', values: '0x20'}
      - {series: 'mintmark_vault_sealed{instance="a"}', values: '1x20'}
      - {series: 'mintmark_vault_sealed{instance="b"}', values: '0x20'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="MintmarkDown", instance="a"}', value: 1}
          - {labels: '{alertname="MintmarkAgentSvidExpired", instance="a"}', value: 1}
          - {labels: '{alertname="MintmarkSvidOutsideLog", instance="a"}', value: 1}
          - {labels: '{alertname="MintmarkBundleNotPublished", instance="a"}', value: 1}
          - {labels: '{alertname="MintmarkClockWrong", instance="a"}', value: 1}
          - {labels: '{alertname="MintmarkAgentDisconnected", instance="a"}', value: 1}
          - {labels: '{alertname="MintmarkServersDiffer", instance="a"}', value: 1}
          - {labels: '{alertname="MintmarkClusterSplit", instance="a"}', value: 1}
          - {labels: '{alertname="MintmarkSealed", instance="a"}', value: 1}

  - name: failing key services and upstream CAs are named, with the cause and the time left
    interval: 1m
    input_series:
      - {series: 'mintmark_kek_copy_failing_since_timestamp_seconds{instance="a", key_service="hsm", cause="key_disabled"}', values: '60x30'}
      - {series: 'mintmark_kek_migration_failing{instance="a"}', values: '1x30'}
      - {series: 'mintmark_kek_migration_failing{instance="b"}', values: '0x30'}
      - {series: 'mintmark_upstream_failing_since_timestamp_seconds{instance="a", cause="unavailable"}', values: '60x30'}
      - {series: 'mintmark_upstream_failing_since_timestamp_seconds{instance="a", cause="credentials"}', values: '0x30'}
      - {series: 'mintmark_upstream_failing_since_timestamp_seconds{instance="b", cause="unavailable"}', values: '0x30'}
      - {series: 'mintmark_upstream_issuance_until_timestamp_seconds{instance="a"}', values: '8400x30'}
      - {series: 'mintmark_upstream_issuance_until_timestamp_seconds{instance="b"}', values: '8400x30'}
      - {series: 'mintmark_upstream_import_due{instance="a"}', values: '0x15 1x15'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="MintmarkKeyServiceFailing", instance="a"}', value: 1}
          - {labels: '{alertname="MintmarkUpstreamFailing", instance="a"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname=~"MintmarkImportDue|MintmarkKekMigrationFailing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MintmarkImportDue"}', value: 1}
          - {labels: '{alertname="MintmarkKekMigrationFailing"}', value: 1}
    alert_rule_test:
      - eval_time: 20m
        alertname: MintmarkUpstreamFailing
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, cause: unavailable}
            exp_annotations:
              summary: "The upstream CA is failing to sign (unavailable); issuance stops in 2h 0m 0s"
              description: "`mintmark doctor` shows the error and the time of the first failure. See `mintmark help runbooks/upstream-down`."

  - name: the deadline of the GDPR is near after 60 of 72 hours, and a duty that is done is not
    interval: 1h
    input_series:
      - {series: 'mintmark_incident_deadline_timestamp_seconds{job="a", instance="ca1", incident="3", duty="gdpr"}', values: '259200x80'}
      - {series: 'mintmark_incident_deadline_timestamp_seconds{job="a", instance="ca2", incident="3", duty="gdpr"}', values: '259200x80'}
      - {series: 'mintmark_incident_deadline_timestamp_seconds{job="a", instance="ca1", incident="4", duty="gdpr"}', values: '259200x50 stale'}
    alert_rule_test:
      - {eval_time: 59h, alertname: MintmarkIncidentDeadline}
      - eval_time: 61h
        alertname: MintmarkIncidentDeadline
        exp_alerts:
          - exp_labels: {severity: critical, job: a, incident: "3", duty: gdpr}
            exp_annotations:
              summary: "Incident 3 of a: the deadline for duty gdpr is in 11h 0m 0s"
              description: "`mintmark incident show 3` shows the notes. When the duty is complete, run `mintmark incident note 3 TEXT --done gdpr`."

  - name: a finding is an alert for an hour
    interval: 1m
    input_series:
      - {series: 'mintmark_detection_last_finding_timestamp_seconds{job="a", instance="ca1", rule="svid_minted", level="medium"}', values: '_x9 600x120'}
      - {series: 'mintmark_detection_last_finding_timestamp_seconds{job="a", instance="ca1", rule="private_socket_read", level="low"}', values: '600x120'}
    alert_rule_test:
      - {eval_time: 5m, alertname: MintmarkFinding}
      - eval_time: 15m
        alertname: MintmarkFinding
        exp_alerts:
          - exp_labels: {severity: warning, job: a, rule: svid_minted, level: medium}
            exp_annotations:
              summary: The detection rule svid_minted matched events in the audit log of a
              description: "`mintmark audit detect --since 2h` shows the findings. If it is an incident, open one with `mintmark incident create`."
      - {eval_time: 71m, alertname: MintmarkFinding}

  - name: a secret is overdue once its period is over
    interval: 1h
    input_series:
      - {series: 'mintmark_secret_rotation_due_timestamp_seconds{job="a", instance="ca1"}', values: '36000x100'}
      - {series: 'mintmark_secret_rotation_due_timestamp_seconds{job="b", instance="ca1"}', values: '0x100'}
    alert_rule_test:
      - {eval_time: 9h, alertname: MintmarkSecretRotationOverdue}
      - eval_time: 12h
        alertname: MintmarkSecretRotationOverdue
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations:
              summary: A secret in a should have been rotated 2h 0m 0s ago
              description: "`mintmark secret list --overdue` shows the secret and its owner. Store a new value with `mintmark secret rotate NAME`."

  - name: a grant that nobody confirms is an alert a week before it lapses
    interval: 1h
    input_series:
      - {series: 'mintmark_grant_review_due_timestamp_seconds{job="a", instance="ca1"}', values: '864000x100'}
      - {series: 'mintmark_grant_review_due_timestamp_seconds{job="b", instance="ca1"}', values: '0x100'}
    alert_rule_test:
      - {eval_time: 71h, alertname: MintmarkGrantReviewDue}
      - eval_time: 74h
        alertname: MintmarkGrantReviewDue
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations:
              summary: A grant in a lapses in 6d 22h 0m 0s unless a reviewer confirms it
              description: "`mintmark access review` lists it. Confirm it with `mintmark access confirm ID`, or let it lapse."
