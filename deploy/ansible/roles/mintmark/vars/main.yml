---
_mintmark_unit: mintmark-{{ mintmark_daemon }}
_mintmark_config_file: /etc/mintmark/{{ mintmark_daemon }}.toml
_mintmark_header: "# Managed by the Ansible role mintmark. Manual changes are overwritten."
_mintmark_cache: /var/cache/mintmark-ansible
_mintmark_sha256: "{{ mintmark_checksum | trim | lower | regex_replace('^sha256:', '') }}"
_mintmark_format: "{{ mintmark_package | regex_search('[.](deb|rpm|tar[.]gz)(?=$|[?])') }}"
_mintmark_download: "{{ _mintmark_cache }}/download/mintmark{{ _mintmark_format }}"

# The survey of all servers.
_mintmark_servers: "{{ groups[mintmark_servers_group] | default([]) }}"
_mintmark_reports: "{{ _mintmark_survey.results | map(attribute='stdout', default='') | select | map('from_json') }}"
_mintmark_unreachable: "{{ _mintmark_servers | difference(_mintmark_reports | map(attribute='host')) }}"
_mintmark_members: "{{ _mintmark_reports | selectattr('cluster_id') }}"
# An isolated server can still report a leader, so those that see the most issuing members come first.
_mintmark_issuers: "{{ _mintmark_members | selectattr('status') | selectattr('status.leader') | sort(attribute='issuing', reverse=true) }}"

# This host.
_mintmark_host: "{{ _mintmark_probe.stdout | from_json }}"
_mintmark_old_config: "{{ _mintmark_host.config | b64decode }}"
_mintmark_new_config: "{{ lookup('ansible.builtin.template', 'config.toml.j2') }}"
_mintmark_needs_restart: >-
  {{ not (_mintmark_host.active and _mintmark_host.enabled and _mintmark_host.installed and _mintmark_host.current)
     or _mintmark_old_config != _mintmark_new_config }}

# The configuration: the same defaults as `mintmark init` and `mintmark agent init`, overridden by the user's keys.
_mintmark_ipv6: "{{ ':' in mintmark_server_address }}"
_mintmark_advertised: "{{ '[' ~ mintmark_server_address ~ ']' if _mintmark_ipv6 else mintmark_server_address }}"
_mintmark_wildcard: "{{ '[::]' if _mintmark_ipv6 or _mintmark_host.ipv6_only else '0.0.0.0' }}"
_mintmark_server_defaults:
  trust_domain: "{{ mintmark_trust_domain }}"
  name: "{{ inventory_hostname }}"
  data_dir: /var/lib/mintmark/data
  keys_dir: /var/lib/mintmark/keys
  listen:
    api: "{{ _mintmark_wildcard }}:8081"
    advertise_api: "{{ _mintmark_advertised }}:8081"
    peer: "{{ _mintmark_wildcard }}:8082"
    advertise_peer: "{{ _mintmark_advertised }}:8082"
    admin_socket: /run/mintmark/server/admin.sock
  kek:
    credential: mintmark-kek
_mintmark_agent_defaults:
  trust_domain: "{{ mintmark_trust_domain }}"
  server_addresses: "{{ _mintmark_cluster.status.members | selectattr('voter') | rejectattr('leaving') | map(attribute='api_address') | sort }}"
  trust_domain_key: "{{ _mintmark_cluster.status.trust_domain_key_pin }}"
  data_dir: /var/lib/mintmark-agent/data
  keys_dir: /var/lib/mintmark-agent/keys
  socket_path: /run/mintmark/agent/public/api.sock
  admin_socket_path: /run/mintmark/agent/admin.sock
  join_token_file: "{{ none if mintmark_agent_attestor else '/var/lib/mintmark-agent/join-token' }}"
  attestation: "{{ {mintmark_agent_attestor: {}} if mintmark_agent_attestor else none }}"
_mintmark_overrides: "{{ mintmark_server_config if mintmark_daemon == 'server' else mintmark_agent_config }}"
_mintmark_config: "{{ lookup('ansible.builtin.vars', '_mintmark_' ~ mintmark_daemon ~ '_defaults') | combine(_mintmark_overrides, recursive=true) }}"
_mintmark_reserved_keys: [trust_domain, trust_domain_key, data_dir, keys_dir, admin_socket_path, join, join_token, join_token_file]
