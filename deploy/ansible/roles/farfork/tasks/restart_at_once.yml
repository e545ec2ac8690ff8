---
- name: Stop the node
  ansible.builtin.systemd_service:
    name: farfork
    state: stopped

- name: Start the node
  ansible.builtin.include_tasks: start.yml

- name: Undrain the node if it was drained
  ansible.builtin.command: farfork node undrain {{ inventory_hostname }}
  delegate_to: "{{ farfork_voter }}"
  changed_when: true
  when: farfork_row.is_draining
