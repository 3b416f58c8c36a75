---
# Without its report, a running member would look like a server that has lost its data.
- name: Refuse to join a server whose state is unknown
  ansible.builtin.fail:
    msg: Could not query {{ inventory_hostname }}, which may already belong to a cluster. Nothing was changed on it. Run again.
  when: inventory_hostname in _mintmark_unreachable

- name: Refuse to create a cluster while a server is unreachable
  ansible.builtin.fail:
    msg: Cannot reach {{ _mintmark_unreachable | join(', ') }}, which may already belong to a cluster. Restore access, then run again.
  when: not _mintmark_members and _mintmark_unreachable is truthy

# Servers that all lost their disks look exactly like new ones.
- name: Refuse to create a cluster unless requested
  ansible.builtin.fail:
    msg: >-
      No server belongs to a cluster. To create one, run once with `-e mintmark_create_cluster=true`.
      If the servers lost their data, follow `mintmark help runbooks/restore` instead.
  when: not _mintmark_members and not mintmark_create_cluster | bool

- name: Refuse to join a cluster that is down
  ansible.builtin.fail:
    msg: >-
      A cluster exists on {{ _mintmark_members | map(attribute='host') | join(', ') }}, but no server reports a leader.
      Start its servers, for example by running with --limit for them, then run again.
  when: _mintmark_members is truthy and not _mintmark_cluster

- name: Refuse to join twice
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} has no data, but its address belongs to member {{ item.node_id }} ({{ item.name }}). If it lost its disk,
      run `mintmark cluster remove {{ item.node_id }}` on {{ _mintmark_cluster.host }}, then run again.
  loop: "{{ _mintmark_cluster.status.members | default([]) | selectattr('api_address', '==', _mintmark_config.listen.advertise_api) }}"
  loop_control:
    label: "{{ item.name }}"

- name: Create the credential store
  ansible.builtin.file:
    path: /etc/credstore
    state: directory
    mode: "0700"

- name: Generate the key-encryption key
  ansible.builtin.shell:
    cmd: umask 077 && head -c 32 /dev/urandom >mintmark-kek.new && sync mintmark-kek.new && mv mintmark-kek.new mintmark-kek
    chdir: /etc/credstore
    creates: /etc/credstore/mintmark-kek
  when: not ansible_check_mode

# `init --join` stores the token here. After a lost disk, the path can be a dangling link into /var/lib/private.
- name: Create the state directory
  ansible.builtin.shell:
    cmd: umask 077 && mkdir -p "$(realpath -m /var/lib/mintmark)"
    creates: /var/lib/mintmark/.
