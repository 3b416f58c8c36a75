title: Cluster settings or audit log witnesses changed
name: log_settings_changed
id: abf30138-5825-5f9d-b044-d36323fb80fe
status: stable
description: These settings control the audit log's retention period and which witnesses monitor it.
logsource: {product: mintmark, service: audit}
detection:
  selection:
    action: [settings.change, witnesses.change]
    decision: accepted
  condition: selection
fields: [actor, action]
level: medium
