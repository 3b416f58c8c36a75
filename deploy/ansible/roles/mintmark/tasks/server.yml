---
- name: Plan the changes
  ansible.builtin.set_fact:
    _mintmark_joined: "{{ inventory_hostname in _mintmark_members | map(attribute='host') }}"
    _mintmark_outdated: "{{ _mintmark_needs_restart }}"

- name: Check that the server can create or join the cluster
  ansible.builtin.include_tasks: admission.yml
  when: not _mintmark_joined

# A server that is down is exempt: repairing it cannot cause a loss of quorum.
- name: Require a healthy cluster before any change
  ansible.builtin.include_tasks: health.yml
  vars:
    _mintmark_outcome: Nothing was changed on {{ inventory_hostname }}.
  when: _mintmark_joined and _mintmark_host.active and _mintmark_outdated

- name: Install the package
  ansible.builtin.include_tasks: install.yml
  when: not _mintmark_host.installed

- name: Configure the server
  ansible.builtin.import_tasks: configure.yml

- name: Create or join the cluster
  ansible.builtin.include_tasks: join.yml
  vars:
    _mintmark_token_command: "{{ ['token', 'server'] if _mintmark_members else [] }}"
    # Without --join, `init` always prints a token for an agent. That token is set to expire immediately.
    _mintmark_init_command: >-
      {{ ['init', '--join', (_mintmark_cluster.status.members | selectattr('node_id', '==', _mintmark_cluster.status.node_id) | first).api_address]
         if _mintmark_members else ['init', '--servers', '1', '--token-ttl', '1s'] }}
  when: not _mintmark_joined

# The systemd unit creates this marker too, but a host that was installed from an archive keeps its first unit.
- name: Keep the server from creating a second CA after a lost disk
  ansible.builtin.command:
    cmd: touch {{ _mintmark_config_file }}.founded
    creates: "{{ _mintmark_config_file }}.founded"

- name: Restart the server
  ansible.builtin.include_tasks: restart.yml
  when: _mintmark_joined and _mintmark_outdated

- name: Wait for a healthy cluster before the next server
  ansible.builtin.include_tasks: health.yml
  vars:
    _mintmark_outcome: The run stopped after {{ inventory_hostname }} was restarted.
  when: _mintmark_joined and _mintmark_outdated and _mintmark_host.active and not ansible_check_mode
