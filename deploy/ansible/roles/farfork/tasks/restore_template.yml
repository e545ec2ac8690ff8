---
- name: Copy the template to the host
  ansible.builtin.copy:
    src: "{{ farfork_template.value }}"
    dest: "{{ farfork_room.path }}/template"
    mode: "0600"

- name: Import the template
  ansible.builtin.command: farfork template import {{ farfork_template.key }} {{ farfork_room.path }}/template
  changed_when: true
