title: Cluster state rolled back
name: past_lost
id: 64ff8a05-e7d3-5546-aec0-78f8bb51a850
status: stable
description: A backup or an old disk was restored, so part of the cluster's history is lost.
logsource: {product: mintmark, service: audit}
detection:
  selection:
    action: [cluster.hold, cluster.epoch]
    decision: accepted
  condition: selection
fields: [action]
level: critical
