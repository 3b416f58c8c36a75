title: Repeated attempts with unknown join tokens
name: guessed_join_tokens
id: e6635f59-e6e7-538b-9b83-ce8c7eb1cdd6
status: stable
logsource: {product: mintmark, service: audit}
detection:
  selection:
    action: [agent.attest, server.admit]
    decision: denied
    reason|startswith: token_unknown
    repeats|gte: 10
  condition: selection
fields: [action]
level: high
