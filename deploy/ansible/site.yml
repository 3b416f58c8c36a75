---
# Installs, configures and upgrades Mintmark. See docs/guides/ansible.md.
- name: Mintmark servers
  hosts: mintmark_servers
  serial: 1
  become: true
  gather_facts: false
  roles:
    - role: mintmark
      mintmark_daemon: server

# Otherwise a batch that consists of offline hosts would end the run.
- name: Exclude unreachable agents
  hosts: mintmark_agents
  gather_facts: false
  tasks:
    - name: Connect
      ansible.builtin.raw: "true"
      changed_when: false
      check_mode: false

- name: Mintmark agents
  hosts: mintmark_agents
  # The role changes one agent of each batch first. A batch must join before its tokens expire, which limits its size.
  serial: [3, 10, 25, 50]
  become: true
  gather_facts: false
  roles:
    - role: mintmark
      mintmark_daemon: agent
