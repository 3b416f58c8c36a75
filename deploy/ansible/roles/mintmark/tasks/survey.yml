---
# Sets _mintmark_cluster to the report of a server that can issue tokens. It is empty if there is none.

# Query all servers regardless of --limit, because any of them may hold the only evidence that a cluster exists.
# With run_once, an unreachable server would end the play, even with ignore_unreachable.
- name: Query every server
  ansible.builtin.command:
    cmd: sh
    stdin: "{{ lookup('ansible.builtin.template', 'survey.sh.j2') }}"
  delegate_to: "{{ item }}"
  loop: "{{ _mintmark_servers }}"
  register: _mintmark_survey
  ignore_unreachable: true
  ignore_errors: true
  changed_when: false
  check_mode: false
  when: inventory_hostname == ansible_play_batch[0]

- name: Evaluate the survey # noqa: run-once[task]
  run_once: true
  block:
    - name: Refuse servers of different clusters
      ansible.builtin.fail:
        msg: >-
          The servers belong to different clusters:
          {% for one in _mintmark_members %}{{ one.host }} to {{ one.cluster_id }}{{ '.' if loop.last else ',' }} {% endfor %}
          Correct the inventory. If one of them lost its data, follow `mintmark help runbooks/lost-disk`.
      when: _mintmark_members | map(attribute='cluster_id') | reject('==', 'unknown') | unique | length > 1

    - name: Refuse another trust domain
      ansible.builtin.fail:
        msg: The servers belong to a trust domain other than {{ mintmark_trust_domain }}. Correct mintmark_trust_domain.
      when: _mintmark_members | selectattr('status') | rejectattr('status.trust_domain', '==', mintmark_trust_domain) is truthy

    - name: Select a server
      ansible.builtin.set_fact:
        _mintmark_cluster: "{{ _mintmark_issuers | first | default({}) }}"
