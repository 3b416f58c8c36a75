title: Many sign-ins denied within a minute
name: many_refused_sign_ins
id: 04aaa174-6c02-5ca7-9771-f3f148a2002d
status: stable
description: The audit log records the first denial, and then a count of further denials once a minute.
logsource: {product: mintmark, service: audit}
detection:
  selection:
    action: operator.sign-in
    decision: denied
    repeats|gte: 10
  condition: selection
fields: [action]
level: high
---
title: Sign-in denied
name: refused_sign_in
id: c57791b8-2fc2-5a21-9d2b-83108c7f599d
status: stable
logsource: {product: mintmark, service: audit}
detection:
  selection:
    action: operator.sign-in
    decision: denied
  condition: selection
fields: [action]
level: low
---
title: Sign-ins denied repeatedly
name: refused_sign_ins
id: afafd35c-807b-5daf-b040-b0068d59b000
status: stable
description: An attacker may be guessing API keys or identity provider tokens.
correlation:
  type: event_count
  rules: [refused_sign_in]
  group-by: [action]
  timespan: 10m
  condition: {gte: 5}
level: medium
