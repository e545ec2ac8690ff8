---
# Copies the templates of all nodes, and the voters' encrypted key of the cluster's certificate authority (CA), to this machine.
#   -e backup=DIR                destination on the machine that runs the playbook
#   -e passphrase_to=FILE        also save the key's passphrase; keep this file apart from the backup
- name: Back up
  hosts: farfork
  become: true
  gather_facts: false
  tasks:
    - name: Require a destination
      ansible.builtin.assert:
        that: backup is defined
        fail_msg: "no destination given: pass -e backup=DIR"
        quiet: true
      run_once: true
    - name: Back up the templates and the CA key
      ansible.builtin.import_role: {name: farfork, tasks_from: backup}
