---
- name: Install the package
  ansible.builtin.include_tasks: install.yml
  when: not _mintmark_host.installed

# In check mode, the cluster that provides the pin may not exist yet.
- name: Configure the agent
  ansible.builtin.import_tasks: configure.yml
  when: _mintmark_cluster is truthy

# The unit cannot override file permissions, and most distributions give the TPM device to this group.
- name: Give the agent access to the TPM
  when: mintmark_agent_attestor == 'tpm' and _mintmark_host.has_tss_group
  block:
    - name: Create the drop-in directory
      ansible.builtin.file:
        path: /etc/systemd/system/mintmark-agent.service.d
        state: directory
        mode: "0755"

    - name: Add the agent to the group tss
      ansible.builtin.copy:
        content: |
          [Service]
          SupplementaryGroups=tss
        dest: /etc/systemd/system/mintmark-agent.service.d/tpm.conf
        mode: "0644"

- name: Join the cluster
  ansible.builtin.include_tasks: join.yml
  vars:
    _mintmark_token_command: "{{ [] if mintmark_agent_attestor else ['token', 'generate', '--spiffe-id', mintmark_agent_id] }}"
    _mintmark_init_command: >-
      {{ ['agent', 'init', '--server', _mintmark_config.server_addresses | join(',')]
         + (['--attestor', mintmark_agent_attestor] if mintmark_agent_attestor else []) }}
  when: not _mintmark_host.attested

- name: Restart the agent
  ansible.builtin.include_tasks: restart.yml
  when: _mintmark_host.attested and _mintmark_cluster is truthy and _mintmark_needs_restart
