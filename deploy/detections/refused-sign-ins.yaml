title: Many sign-ins refused within a minute
name: many_refused_sign_ins
id: 04aaa174-6c02-5ca7-9771-f3f148a2002d
status: stable
description: The log has the first refusal, and once a minute how many more there were.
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
title: A sign-in was refused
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
title: Sign-ins are refused again and again
name: refused_sign_ins
id: afafd35c-807b-5daf-b040-b0068d59b000
status: stable
description: Somebody may be trying API keys, or tokens of the identity provider.
correlation:
  type: event_count
  rules: [refused_sign_in]
  group-by: [action]
  timespan: 10m
  condition: {gte: 5}
level: medium
