title: Admin role granted
name: admin_granted
id: dc7e29da-5467-56a5-8133-4b55cd47d00d
status: stable
logsource: {product: mintmark, service: audit}
detection:
  selection:
    action: [grant.create, governance.enable]
    decision: accepted
    grant.role: admin
  condition: selection
fields: [subject]
level: medium
---
title: Admin role granted without expiry
name: admin_without_end
id: 4af4ca16-4ab5-5efe-a1a6-17903d19639d
status: stable
description: The grant has neither an expiry nor a review date. This is always true of a cluster's first grant.
logsource: {product: mintmark, service: audit}
detection:
  selection:
    action: [grant.create, grant.update]
    decision: accepted
    grant.role: admin
    grant.until: null
    grant.review_by: null
  condition: selection
fields: [subject]
level: high
