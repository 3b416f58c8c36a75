title: Workload certificate issued to an agent
name: issued_certificate
id: 6d8041ec-4019-53d6-b74f-48bd23a8b0da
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
title: Same identity issued repeatedly to one agent
name: issuance_burst
id: fd44770f-244f-500d-9a3b-b59340dd4b2d
status: stable
description: An agent normally renews a certificate after half of its TTL.
correlation:
  type: event_count
  rules: [issued_certificate]
  group-by: [issuance.agent, subject]
  timespan: 1h
  condition: {gte: 100}
level: medium
