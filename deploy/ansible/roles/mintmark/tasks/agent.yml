---
- name: Require a running cluster
  ansible.builtin.fail:
    msg: No server in {{ mintmark_servers_group }} reports a leader. Run the play for servers first.
  when: not _mintmark_cluster and not (ansible_check_mode and mintmark_create_cluster | bool)

# Otherwise the next scheduled run would undo every eviction.
- name: Refuse to bring back a rejected agent
  ansible.builtin.fail:
    msg: >-
      The cluster banned or evicted this agent. To let it join again, run `rm /var/lib/mintmark-agent/data/denied.json`
      on {{ inventory_hostname }}, then run again.
  when: _mintmark_host.denied and not _mintmark_host.attested

- name: Plan the changes
  ansible.builtin.set_fact:
    _mintmark_outdated: "{{ not _mintmark_host.attested or (_mintmark_cluster is truthy and _mintmark_needs_restart) }}"

# A first batch of one host would prove nothing if that host is offline or needs no change.
- name: Select the agent that changes first # noqa: run-once[task]
  ansible.builtin.set_fact:
    _mintmark_canary: >-
      {{ ansible_play_batch | zip(ansible_play_batch | map('extract', hostvars, '_mintmark_outdated'))
         | selectattr(1) | map('first') | first | default('') }}
  run_once: true

# Only a failed change stops the run. The refusals above concern a single host.
- name: Update the batch
  any_errors_fatal: true
  block:
    - name: Update one agent
      ansible.builtin.include_tasks: update_agent.yml
      when: inventory_hostname == _mintmark_canary

    - name: Update the other agents
      ansible.builtin.include_tasks: update_agent.yml
      when: inventory_hostname != _mintmark_canary
