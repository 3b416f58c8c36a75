title: SVID minted without an entry
name: svid_minted
id: 8ad6f568-f681-5443-97a5-292059e9d235
status: stable
logsource: {product: mintmark, service: audit}
detection:
  selection:
    issuance.basis: admin-mint
    decision: accepted
  condition: selection
fields: [subject]
level: medium
