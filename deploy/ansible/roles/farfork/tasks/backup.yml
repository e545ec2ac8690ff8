---
- name: List the templates
  ansible.builtin.command: farfork template ls --output json
  register: farfork_templates
  changed_when: false

- name: Create a private backup directory
  ansible.builtin.file:
    path: "{{ farfork_backup }}"
    state: directory
    mode: "0700"
  delegate_to: localhost
  become: false
  run_once: true

- name: Create a temporary directory
  ansible.builtin.tempfile:
    path: /var/tmp
    prefix: farfork-
    state: directory
  become: false # the login user must be able to read the files: fetching as root loads a whole file into memory
  register: farfork_room
  changed_when: false

- name: Fetch the templates and clean up
  block:
    - name: Fetch each template
      ansible.builtin.include_tasks: backup_template.yml
      loop: "{{ (farfork_templates.stdout | from_json).templates | rejectattr('building') | map(attribute='name') }}"
      loop_control:
        loop_var: farfork_template
  always:
    - name: Remove the temporary directory
      ansible.builtin.file:
        path: "{{ farfork_room.path }}"
        state: absent
      changed_when: false

- name: Fetch the encrypted CA key
  ansible.builtin.fetch:
    src: /var/lib/farfork/ca.sealed
    dest: "{{ farfork_backup }}/{{ inventory_hostname }}/"
    flat: true
  when: farfork_has_vote

- name: Read the CA passphrase
  ansible.builtin.slurp:
    src: /etc/farfork/ca-passphrase
  register: farfork_passphrase
  when: farfork_has_vote and passphrase_to is defined
  no_log: true

- name: Save the passphrase to a separate file
  ansible.builtin.copy:
    content: "{{ farfork_voters | map('extract', hostvars) | map(attribute='farfork_passphrase.content') | first | b64decode }}"
    dest: "{{ [lookup('ansible.builtin.env', 'PWD'), passphrase_to] | path_join }}"
    mode: "0600"
  delegate_to: localhost
  become: false
  run_once: true
  when: passphrase_to is defined
  no_log: true
