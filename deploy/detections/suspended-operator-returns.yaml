title: Sign-in attempt by a suspended operator
name: suspended_operator_returns
id: 3dc431a7-5c98-5ae0-83de-eecee8b954a0
status: stable
logsource: {product: mintmark, service: audit}
detection:
  selection:
    action: operator.sign-in
    decision: denied
    reason|startswith: suspended
  condition: selection
fields: [subject, action]
level: medium
