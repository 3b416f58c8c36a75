title: Access revoked
name: withdrawal
id: 48784b66-e5e9-5a80-8df8-8be301c9f9ae
status: stable
logsource: {product: mintmark, service: audit}
detection:
  selection:
    action: [agent.ban, agent.evict, operator.suspend, grant.end, entry.delete]
    decision: accepted
  filter:
    reason: expired
  condition: selection and not filter
fields: [actor]
level: informational
---
title: 50 revocations by one caller within ten minutes
name: many_withdrawn
id: 8a2cc742-8b2a-583b-af15-7ace58233b7f
status: stable
correlation:
  type: event_count
  rules: [withdrawal]
  group-by: [actor]
  timespan: 10m
  condition: {gte: 50}
level: high
