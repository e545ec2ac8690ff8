---
- name: Drain the node
  ansible.builtin.command: farfork node drain {{ inventory_hostname }}
  delegate_to: "{{ farfork_voter }}"
  changed_when: true

- name: Wait for the machines to move
  ansible.builtin.command: farfork node ls --output json
  register: farfork_nodes
  until: farfork_nodes.rc == 0 and (farfork_is_empty or farfork_rows | length == 1)
  retries: "{{ [farfork_move_seconds | int // 2, 1] | max }}"
  delay: 2
  changed_when: false
  failed_when: false
  when: farfork_will_restart | default(false)

# The drain waits for a machine that cannot be paused either.
- name: Pause the machines that cannot move
  ansible.builtin.include_tasks: pause.yml
  when: farfork_will_restart | default(false)

- name: Wait until the node is empty
  ansible.builtin.command: farfork node ls --output json
  register: farfork_nodes
  until: farfork_nodes.rc == 0 and farfork_is_empty
  retries: "{{ [farfork_drain_seconds | int // 2, 1] | max }}"
  delay: 2
  changed_when: false
  failed_when: false

- name: Fail if the node is not empty
  ansible.builtin.assert:
    that: farfork_nodes.rc == 0 and farfork_is_empty
    fail_msg: >-
      {{ inventory_hostname }} still has machines, or images that no other node has, after {{ farfork_drain_seconds }} s, and stays drained.
      `farfork node ls` counts them and `farfork kill ID` kills a machine; then run this playbook again
    quiet: true
