---
# Runs `farfork backup` on a voter.
#   -e backup=s3://BUCKET/PREFIX   destination, which the voter reaches with farfork_store_bucket_env
#   -e backup=DIR                  or a directory on the machine that runs the playbook; the voter keeps a copy in /var/backups/farfork
#   -e keep=N                      in a bucket, keep only the newest N backups
#   -e passphrase_to=FILE          also save the passphrase, which a restore needs; keep this file apart from the backup
- name: Back up
  hosts: farfork
  become: true
  gather_facts: false
  tasks:
    - name: Require a destination
      ansible.builtin.assert:
        that:
          - backup is defined
          - keep is not defined or backup is match('s3://')
        fail_msg: "pass -e backup=DIR or -e backup=s3://BUCKET/PREFIX; -e keep=N applies only to a bucket"
        quiet: true
      run_once: true
    - name: Query the cluster
      ansible.builtin.import_role: {name: farfork, tasks_from: ask}
    - name: Back up the cluster
      ansible.builtin.import_role: {name: farfork, tasks_from: backup}
      when: inventory_hostname == farfork_asked
