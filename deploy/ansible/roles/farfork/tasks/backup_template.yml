---
- name: Export the template
  ansible.builtin.shell:
    cmd: farfork template export {{ farfork_template }} - >{{ room }}/template && chown --reference={{ room }} {{ room }}/template
  vars:
    room: "{{ farfork_room.path }}"
  changed_when: false

- name: Fetch the template if it has changed
  ansible.builtin.fetch:
    src: "{{ farfork_room.path }}/template"
    dest: "{{ farfork_backup }}/{{ inventory_hostname }}/templates/{{ farfork_template }}.fft"
    flat: true
  become: false
