---
# The copy stays after a failure, since templates that have not arrived yet are read from it.
- name: Copy the backup to the voter
  ansible.builtin.copy:
    src: "{{ farfork_backup }}/farfork-backup"
    dest: "{{ farfork_staging }}-restore/"
    mode: "0600"
    directory_mode: "0700"
  when: not farfork_is_bucket | bool

- name: Restore and report
  vars:
    restore: >-
      {{ ['farfork', 'restore', backup if farfork_is_bucket | bool else farfork_staging ~ '-restore']
      + (['--backup', backup_id | string] if backup_id is defined else []) + (['--take-over'] if take_over | default(false) | bool else []) }}
  block:
    - name: Restore
      ansible.builtin.command:
        argv: "{{ restore + (['--passphrase-file', '-'] if passphrase_from is defined else []) }}"
        stdin: "{{ lookup('ansible.builtin.file', passphrase_file) if passphrase_from is defined else '' }}"
      vars:
        passphrase_file: "{{ [lookup('ansible.builtin.env', 'PWD'), passphrase_from] | path_join }}"
      register: farfork_restored
      changed_when: true
      failed_when: false
      no_log: true

    - name: Restore what needs no passphrase
      ansible.builtin.command:
        argv: "{{ restore + ['--no-passphrase'] }}"
      when: passphrase_from is not defined and 'wrong passphrase' in farfork_restored.stderr
      register: farfork_plain
      changed_when: true
      failed_when: false

    - name: Check the result
      ansible.builtin.assert:
        that: result.rc == 0
        fail_msg: "{{ result.stdout }} {{ result.stderr }}"
        success_msg: "{{ result.stdout }}"
      vars:
        result: "{{ farfork_restored if farfork_plain is skipped else farfork_plain }}"

- name: Remove the copy
  ansible.builtin.file:
    path: "{{ farfork_staging }}-restore"
    state: absent
