---
- name: Find the saved templates
  ansible.builtin.find:
    paths: "{{ farfork_backup }}"
    patterns: "*.fft"
    recurse: true
  delegate_to: localhost
  become: false
  run_once: true
  register: farfork_saved

- name: Check that the backup has templates
  ansible.builtin.assert:
    that: farfork_saved.files | length > 0
    fail_msg: "there are no templates in {{ farfork_backup }}: pass the directory that backup.yml wrote to"
    quiet: true
  run_once: true

- name: List the templates
  ansible.builtin.command: farfork template ls --output json
  register: farfork_templates
  changed_when: false
  # 5 means that the list lacks a node.
  failed_when: farfork_templates.rc not in [0, 5]

- name: Create a temporary directory
  ansible.builtin.tempfile:
    path: /var/tmp
    prefix: farfork-
    state: directory
  register: farfork_room
  changed_when: false

- name: Import the missing templates and clean up
  vars:
    # If two files have the same name, the newer one wins because it sorts last.
    saved: "{{ farfork_saved.files | sort(attribute='mtime') | map(attribute='path') }}"
    names: "{{ saved | map('regex_replace', '.*/templates/(.+)[.]fft$', '\\1') }}"
    listed: "{{ ansible_play_hosts | map('extract', hostvars) | map(attribute='farfork_templates.stdout') | map('from_json') }}"
    known: "{{ listed | map(attribute='templates') | flatten | map(attribute='name') }}"
  block:
    - name: Import each template, spread over all hosts
      ansible.builtin.include_tasks: restore_template.yml
      loop: "{{ dict(names | zip(saved)) | dict2items | rejectattr('key', 'in', known) }}"
      loop_control:
        index_var: position
        label: "{{ farfork_template.key }}"
        loop_var: farfork_template
      when: position % ansible_play_hosts | length == ansible_play_hosts.index(inventory_hostname)
  always:
    - name: Remove the temporary directory
      ansible.builtin.file:
        path: "{{ farfork_room.path }}"
        state: absent
      changed_when: false
