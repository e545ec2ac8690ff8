---
# Pauses the machines that a draining node cannot move: no other node has room, or a node is too old for moves.
- name: Wait for the machines to move
  ansible.builtin.command: farfork node ls --output json
  register: farfork_nodes
  until: farfork_nodes.rc == 0 and (farfork_is_empty or farfork_rows | length == 1)
  retries: "{{ [farfork_move_seconds | int // 2, 1] | max }}"
  delay: 2
  changed_when: false
  failed_when: false

- name: List the machines
  ansible.builtin.command: farfork ls --output json
  register: farfork_machines
  changed_when: false

- name: Pause the machines that are left
  ansible.builtin.command: farfork pause {{ item }}
  loop: >-
    {{ (farfork_machines.stdout | from_json).machines | selectattr('node', 'equalto', farfork_row.id) | rejectattr('task', 'defined')
    | map(attribute='id') }}
  register: farfork_paused
  changed_when: farfork_paused.rc == 0
  # The drain waits for a machine that cannot be paused either.
  failed_when: false
