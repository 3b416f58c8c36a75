---
- name: Create the configuration directory
  ansible.builtin.file:
    path: /etc/mintmark
    state: directory
    mode: "0755"
  when: not _mintmark_old_config

# The server runs as a dynamic user, so the file is world-readable.
# Release 0.3 exits with 0 after a critical finding, and counts a missing join token as one. The token is created later.
- name: Write the configuration
  ansible.builtin.copy:
    content: "{{ _mintmark_new_config }}"
    dest: "{{ _mintmark_config_file }}"
    mode: "0644"
    backup: true
    validate: >-
      sh -c 'report=$(mintmark config check --kind {{ mintmark_daemon }} "$0" 2>&1) && ! echo "$report" | grep "^ *critical"
      | grep -qv /join-token || { echo "$report" >&2; exit 1; }' %s
  when: _mintmark_old_config != _mintmark_new_config
