---
- name: List the nodes
  ansible.builtin.command: farfork node ls --output json
  register: farfork_nodes
  changed_when: false
  check_mode: false
  failed_when: false

- name: Check that all nodes are up
  ansible.builtin.assert:
    that: farfork_nodes.rc == 0 and away | length == 0
    fail_msg: >-
      stopping {{ inventory_hostname }} now could make the cluster unavailable: {{ (away | join(', ') ~ ' is not up') if away else farfork_nodes.stderr }}.
      Start stopped nodes with site.yml, or remove lost nodes with remove.yml
    quiet: true
  vars:
    away: "{{ farfork_rows | rejectattr('life', 'equalto', 'up') | map(attribute='name') }}"
