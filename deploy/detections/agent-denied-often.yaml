title: Over 100 requests from one caller denied within a minute
name: many_refused_requests
id: 0d3f7ca0-4f7a-5e02-aa91-c7dd1234d0d7
status: stable
logsource: {product: mintmark, service: audit}
detection:
  selection:
    decision: denied
    repeats|gte: 100
  condition: selection
fields: [subject, action]
level: high
---
title: Agent denied an SVID
name: denied_issuance
id: f7afa7b8-c991-5644-8a0e-2cd046ca9b15
status: stable
logsource: {product: mintmark, service: audit}
detection:
  selection:
    action: [x509.issue, jwt.issue]
    decision: denied
  condition: selection
fields: [actor]
level: low
---
title: Agent denied 100 SVIDs within a minute
name: agent_denied_often
id: 2017ecab-a79f-5047-8f3b-11ad86112e2c
status: stable
correlation:
  type: event_count
  rules: [denied_issuance]
  group-by: [actor]
  timespan: 1m
  condition: {gte: 100}
level: high
