---
- name: Check that all nodes are up
  ansible.builtin.include_tasks: all_up.yml

- name: Drain the node
  ansible.builtin.include_tasks: drain.yml
  vars:
    farfork_will_restart: true

- name: Stop the node
  ansible.builtin.systemd_service:
    name: farfork
    state: stopped

- name: Start the node
  ansible.builtin.include_tasks: start.yml

- name: Undrain the node
  ansible.builtin.command: farfork node undrain {{ inventory_hostname }}
  delegate_to: "{{ farfork_voter }}"
  changed_when: true

- name: Resume the paused machines
  ansible.builtin.include_tasks: resume.yml
