title: Certificate issued for an entry
name: issued_identity
id: e4c282f1-af1a-55ea-a666-9f2839133bdf
status: stable
logsource: {product: mintmark, service: audit}
detection:
  selection:
    action: x509.issue
    decision: accepted
    issuance.basis: entry
  condition: selection
fields: [subject]
level: informational
---
title: Identity issued on 50 nodes within an hour
name: identity_on_many_machines
id: 7a713327-0fd4-5410-9508-aa115808865e
status: stable
description: This is expected when a large service starts.
correlation:
  type: value_count
  rules: [issued_identity]
  group-by: [subject]
  timespan: 1h
  condition: {gte: 50, field: issuance.agent}
level: medium
