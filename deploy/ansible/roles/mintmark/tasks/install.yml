---
- name: Refuse to install a package that another binary would shadow
  ansible.builtin.fail:
    msg: "{{ _mintmark_host.program }} takes precedence over the package. Delete it and its systemd units, or install a .tar.gz file."
  when: _mintmark_format != '.tar.gz' and _mintmark_host.program is match('/usr/local/')

- name: Report the installation
  ansible.builtin.debug:
    msg: Would install {{ mintmark_package | urlsplit('path') | basename }}
  changed_when: true
  when: ansible_check_mode

- name: Install
  when: not ansible_check_mode
  block:
    - name: Create the download directory
      ansible.builtin.file:
        path: "{{ _mintmark_download | dirname }}"
        state: directory
        mode: "0700"

    - name: Download the package
      ansible.builtin.get_url:
        url: "{{ mintmark_package }}"
        dest: "{{ _mintmark_download }}"
        checksum: sha256:{{ _mintmark_sha256 }}
        mode: "0600"
      when: "'://' in mintmark_package"

    - name: Upload the package
      when: "'://' not in mintmark_package"
      block:
        - name: Copy the package from the controller
          ansible.builtin.copy:
            src: "{{ mintmark_package }}"
            dest: "{{ _mintmark_download }}"
            mode: "0600"
          diff: false

        - name: Verify the checksum
          ansible.builtin.command:
            cmd: sha256sum --check
            stdin: "{{ _mintmark_sha256 }}  {{ _mintmark_download }}"
          changed_when: false

    # The packages have no dependencies and restart nothing. These commands also downgrade and reinstall, unlike the modules' defaults.
    - name: Install the files
      ansible.builtin.shell:
        cmd: "{{ _mintmark_installers[_mintmark_format] }} && echo {{ _mintmark_sha256 }} >../installed"
        chdir: "{{ _mintmark_download | dirname }}"
      vars:
        _mintmark_installers:
          .deb: dpkg --install mintmark.deb
          .rpm: rpm --upgrade --oldpackage --replacepkgs --replacefiles mintmark.rpm
          # Running the binary first rejects an archive for another architecture.
          .tar.gz: mkdir -p files && tar -xzf mintmark.tar.gz -C files && files/mintmark version && install files/mintmark* /usr/local/bin
      environment:
        LC_ALL: C
      # Neither dpkg nor rpm waits for its lock, which automatic updates often hold on a new machine.
      register: _mintmark_install
      until: _mintmark_install is succeeded or _mintmark_install.stderr | default('') is not search('locked by|transaction lock')
      retries: "{{ [mintmark_lock_timeout | int // 5, 1] | max }}"
      delay: 5
      changed_when: true
  always:
    - name: Delete the download
      ansible.builtin.file:
        path: "{{ _mintmark_download | dirname }}"
        state: absent
