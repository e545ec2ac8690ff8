---
# Finds a reachable voter, for plays that need to query or change the cluster.
- name: List the nodes
  ansible.builtin.command: farfork node ls --output json
  register: farfork_nodes
  changed_when: false
  failed_when: false
  ignore_unreachable: true
  check_mode: false

- name: Choose a voter that responds
  ansible.builtin.set_fact:
    farfork_asked: "{{ answered | first | default('') }}"
  vars:
    others: "{{ farfork_voters | reject('equalto', node | default('')) | map('extract', hostvars) }}"
    answered: >-
      {{ others | selectattr('farfork_nodes.rc', 'defined') | selectattr('farfork_nodes.rc', 'equalto', 0)
      | map(attribute='inventory_hostname') }}

- name: Check that a voter responded
  ansible.builtin.assert:
    that: farfork_asked != ''
    fail_msg: "no {{ 'other ' if node is defined else '' }}voter in the inventory can reach the cluster: {{ reasons }}"
    quiet: true
  run_once: true
  vars:
    all_hosts: "{{ ansible_play_hosts_all | map('extract', hostvars) | selectattr('farfork_nodes.stderr', 'defined') }}"
    reasons: "{{ all_hosts | map(attribute='farfork_nodes.stderr') | unique | join('; ') }}"
