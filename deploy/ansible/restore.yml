---
# Runs `farfork restore` on a voter of a cluster that site.yml has set up. Skips what the cluster already has.
#   -e backup=DIR                  what backup.yml was given: a directory on this machine, or s3://BUCKET/PREFIX
#   -e passphrase_from=FILE        what passphrase_to has saved. Without it, another cluster gets only templates, volumes and jobs
#   -e backup_id=ID                a backup other than the newest
#   -e take_over=true              allow the paused machines to be resumed, once the earlier cluster is gone for good
- name: Restore
  hosts: farfork
  become: true
  gather_facts: false
  tasks:
    - name: Require a backup
      ansible.builtin.assert:
        that: backup is defined
        fail_msg: "no backup given: pass -e backup=DIR or -e backup=s3://BUCKET/PREFIX"
        quiet: true
      run_once: true
    - name: Query the cluster
      ansible.builtin.import_role: {name: farfork, tasks_from: ask}
    - name: Restore the backup
      ansible.builtin.import_role: {name: farfork, tasks_from: restore}
      when: inventory_hostname == farfork_asked and farfork_has_backups | bool
    - name: Import the templates that the backup.yml of an earlier release has saved
      ansible.builtin.import_role: {name: farfork, tasks_from: restore_exports}
      when: not farfork_has_backups | bool
