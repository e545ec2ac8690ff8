---
- name: Copy the packages
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: /var/cache/{{ item | basename | regex_replace('[_-][0-9].*[.]', '.') }}
    mode: "0644"
  loop: "{{ farfork_files }}"
  loop_control:
    label: "{{ item | basename }}"
