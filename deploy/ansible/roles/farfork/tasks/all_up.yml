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
    down: "{{ farfork_rows | rejectattr('life', 'equalto', 'up') }}"
    # Other nodes are workers of a pool, which come and go.
    away: "{{ down | map(attribute='name') | select('in', groups['farfork'] + down | selectattr('votes') | map(attribute='name') | list) | list }}"
