---
- name: Start the node
  ansible.builtin.systemd_service:
    name: farfork
    enabled: true
    state: started
    daemon_reload: true
  register: farfork_started
  failed_when: false

- name: Wait until the cluster reports the node as up
  ansible.builtin.command: farfork node ls --output json
  register: farfork_nodes
  until: farfork_is_heard
  retries: 20
  delay: 1
  changed_when: false
  check_mode: false
  failed_when: false
  when: farfork_started.status is defined

- name: Read the log of a node that is not up
  ansible.builtin.command: journalctl --unit farfork --lines 5 --output cat --no-pager
  register: farfork_journal
  changed_when: false
  when: not farfork_is_heard

- name: Check that the node is up
  ansible.builtin.assert:
    that: farfork_is_heard
    fail_msg: >-
      {{ inventory_hostname }} failed to start, or the cluster does not report it as up{{ ' and voting' if farfork_has_vote else '' }}.
      {{ farfork_started.msg | default('') }} {{ farfork_nodes.stderr | default('') }} A node that was removed while running rejoins after
      `systemctl restart farfork`; a revoked node cannot rejoin. The node's log ends with: {{ farfork_journal.stdout | default('') }}
    quiet: true
