---
# Pauses the node's machines, except those of tasks. Needs the node's row of `farfork node ls`.
- name: List the machines
  ansible.builtin.command: farfork ls --output json
  register: farfork_machines
  changed_when: false
  # 5 means that the list lacks a node.
  failed_when: farfork_machines.rc not in [0, 5]

- name: Pause the node's machines
  ansible.builtin.command: farfork pause {{ item }}
  loop: >-
    {{ (farfork_machines.stdout | from_json).machines | selectattr('node', 'equalto', farfork_row.id) | rejectattr('task', 'defined')
    | map(attribute='id') }}
  register: farfork_paused
  changed_when: farfork_paused.rc == 0
  # The caller deals with a machine that cannot be paused.
  failed_when: false
