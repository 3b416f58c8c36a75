---
- name: Report the restart
  ansible.builtin.debug:
    msg: Would restart {{ _mintmark_unit }}
  changed_when: true
  when: ansible_check_mode

# A unit is ready only once there is a quorum, and has no start timeout. A server that was down may need the servers that
# come later in the play, so the task waits only for its admin socket. An agent's unit also starts without a server, so
# the task waits for its status.
- name: Restart the {{ mintmark_daemon }}
  ansible.builtin.command:
    argv:
      - timeout
      - "{{ mintmark_timeout }}"
      - sh
      - -ec
      - |
        systemctl enable --quiet {{ _mintmark_unit }}
        {% if mintmark_daemon == 'agent' or _mintmark_host.active %}
        systemctl restart {{ _mintmark_unit }}
        {% else %}
        systemctl stop mintmark-server
        systemctl start --no-block mintmark-server
        until sleep 1; mintmark cluster status >/dev/null 2>&1; do
          if systemctl is-failed --quiet mintmark-server; then exit 1; fi
        done
        {% endif %}
        {% if mintmark_daemon == 'agent' %}
        until [ "$(systemctl show --value --property StatusText mintmark-agent)" = ready ]; do
          if systemctl is-failed --quiet mintmark-agent; then exit 1; fi
          sleep 1
        done
        systemctl try-restart --no-block 'mintmark-export@*.service'
        {% endif %}
  register: _mintmark_restart
  changed_when: true
  failed_when: false
  when: not ansible_check_mode

- name: Report why the daemon did not restart
  when: _mintmark_restart.rc | default(0) != 0
  block:
    - name: Read the journal
      ansible.builtin.command: journalctl --unit {{ _mintmark_unit }} --lines 20 --output cat --no-pager
      register: _mintmark_journal
      changed_when: false

    - name: Stop the run
      ansible.builtin.fail:
        msg: |
          {{ _mintmark_unit }} did not become ready. Correct the variables or the cause below, then run with --limit {{ inventory_hostname }}.
          {{ _mintmark_journal.stdout }}
