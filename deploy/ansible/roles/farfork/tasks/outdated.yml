---
- name: Inspect the running node
  ansible.builtin.command:
    cmd: sh -s
    stdin: "{{ lookup('ansible.builtin.file', 'process.sh') }}"
  environment:
    NODE: "{{ inventory_hostname }}"
  register: farfork_process
  changed_when: false
  check_mode: false

- name: Record whether the node needs a restart
  ansible.builtin.set_fact:
    farfork_outdated: "{{ farfork_process.stdout != '' }}" # a node that is still drained was left by an interrupted run
