---
# Stops the node and its machines on each host, and removes the packages: -e sure=true.
#   -e purge=true   also remove all data: identities, templates, the Raft log and the passphrase
- name: Uninstall
  hosts: farfork
  become: true
  gather_facts: false
  tasks:
    - name: Require confirmation
      ansible.builtin.assert:
        that: sure | default(false) | bool
        fail_msg: "this kills every machine on {{ ansible_play_hosts_all | join(', ') }}: confirm with -e sure=true, and select hosts with --limit"
        quiet: true
      run_once: true
    - name: Check whether farfork is installed
      ansible.builtin.stat:
        path: /usr/lib/systemd/system/farfork.service
        get_checksum: false
      register: farfork_unit
    - name: Stop the node
      ansible.builtin.systemd_service:
        name: farfork
        enabled: false
        state: stopped
      when: farfork_unit.stat.exists
    - name: Remove the packages
      ansible.builtin.package:
        name: [farfork, farfork-guests]
        state: absent
    - name: Remove the files that the playbooks created
      ansible.builtin.file:
        path: "{{ item }}"
        state: absent
      loop: "{{ caches + (data if purge | default(false) | bool else []) }}"
      vars:
        caches: [/var/cache/farfork.deb, /var/cache/farfork-guests.deb, /var/cache/farfork.rpm, /var/cache/farfork-guests.rpm]
        data: [/var/lib/farfork, /var/lib/farfork.old, /var/backups/farfork, /var/backups/farfork-restore, /etc/farfork, /etc/default/farfork]
