---
# Imports the templates that backup.yml saved in -e backup=DIR into a cluster set up by site.yml. Skips templates that already exist.
- name: Restore
  hosts: farfork
  become: true
  gather_facts: false
  tasks:
    - name: Require a backup directory
      ansible.builtin.assert:
        that: backup is defined
        fail_msg: "no backup directory given: pass -e backup=DIR"
        quiet: true
      run_once: true
    - name: Import the templates
      ansible.builtin.import_role: {name: farfork, tasks_from: restore}
