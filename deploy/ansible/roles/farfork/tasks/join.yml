---
# The no_log tasks handle a join token. The last task reports their errors.
- name: Create a join token on a voter
  ansible.builtin.command: farfork cluster token {{ inventory_hostname }} {{ '--voter' if farfork_has_vote else '' }} --output json
  delegate_to: "{{ farfork_founder }}"
  register: farfork_token
  changed_when: false
  failed_when: false
  no_log: true

- name: Join the cluster
  ansible.builtin.command:
    cmd: farfork cluster join -
    stdin: "{{ (farfork_token.stdout | from_json).token }}"
    creates: /var/lib/farfork/cluster.json
  when: farfork_token.rc == 0
  register: farfork_join
  failed_when: false
  no_log: true

- name: Check that the node has joined
  ansible.builtin.assert:
    that: farfork_token.rc == 0 and farfork_join.rc == 0
    fail_msg: "{{ inventory_hostname }} failed to join: {{ farfork_token.stderr or farfork_join.stderr }}"
    quiet: true
