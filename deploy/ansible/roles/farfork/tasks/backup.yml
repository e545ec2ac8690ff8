---
# Exit code 5 means that the backup lacks an object, or that earlier ones were kept. The rest is still fetched, and the last task fails.
- name: Make the backup
  ansible.builtin.command:
    argv: "{{ ['farfork', 'backup', destination] + (['--keep', kept | string] if kept else []) }}"
  vars:
    destination: "{{ backup if farfork_is_bucket | bool else farfork_staging }}"
    kept: "{{ keep | default('') if farfork_is_bucket | bool else '1' }}"
  register: farfork_made
  changed_when: true
  failed_when: farfork_made.rc not in [0, 5]

- name: Fetch the backup
  when: not farfork_is_bucket | bool
  block:
    - name: Create a private backup directory
      ansible.builtin.file:
        path: "{{ farfork_backup }}"
        state: directory
        mode: "0700"
      delegate_to: localhost
      become: false

    - name: List the files on the voter
      ansible.builtin.find:
        paths: "{{ farfork_staging }}/farfork-backup"
        recurse: true
      register: farfork_staged

    # A file's content never changes. Manifests come last, so that an interrupted run leaves none without its data.
    - name: Fetch the new files
      ansible.builtin.fetch:
        src: "{{ item.path }}"
        dest: "{{ farfork_backup }}/{{ item.path | relpath(farfork_staging) }}"
        flat: true
      loop: "{{ farfork_staged.files | sort(attribute='path', reverse=true) }}"
      loop_control:
        label: "{{ item.path | basename }}"
      when: local is not file or lookup('ansible.builtin.pipe', 'wc -c <' ~ (local | quote)) | int != item.size
      vars:
        local: "{{ farfork_backup }}/{{ item.path | relpath(farfork_staging) }}"

- name: Read the CA passphrase
  ansible.builtin.slurp:
    src: /etc/farfork/ca-passphrase
  register: farfork_passphrase
  when: passphrase_to is defined
  no_log: true

- name: Save the passphrase to a separate file
  ansible.builtin.copy:
    content: "{{ farfork_passphrase.content | b64decode }}"
    dest: "{{ [lookup('ansible.builtin.env', 'PWD'), passphrase_to] | path_join }}"
    mode: "0600"
  delegate_to: localhost
  become: false
  when: passphrase_to is defined
  no_log: true

- name: Check that the backup is complete
  ansible.builtin.assert:
    that: farfork_made.rc == 0
    fail_msg: "{{ farfork_made.stdout }} {{ farfork_made.stderr }}"
    success_msg: "{{ farfork_made.stdout }}"
