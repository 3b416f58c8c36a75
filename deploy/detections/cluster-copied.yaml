title: Manual backup created
name: cluster_copied
id: cad3ca75-7594-5210-8e82-5c350f2cf7e9
status: stable
description: Anyone with the backup key can extract all of the cluster's keys from a backup.
logsource: {product: mintmark, service: audit}
detection:
  selection:
    action: backup.create
    decision: accepted
  filter:
    actor|startswith: server/
  condition: selection and not filter
fields: [actor]
level: medium
