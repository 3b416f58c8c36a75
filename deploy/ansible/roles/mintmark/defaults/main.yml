---
# docs/guides/ansible.md describes these variables, and the required ones: mintmark_daemon, mintmark_trust_domain,
# mintmark_package and mintmark_checksum.
mintmark_servers_group: mintmark_servers
mintmark_create_cluster: false
mintmark_replace_config: false
mintmark_timeout: 120
mintmark_lock_timeout: 600

mintmark_server_address: "{{ inventory_hostname }}"
mintmark_server_config: {}

mintmark_agent_id: spiffe://{{ mintmark_trust_domain }}/node/{{ inventory_hostname }}
mintmark_agent_attestor: ""
mintmark_agent_config: {}
