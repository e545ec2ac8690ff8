---
# Refuses an upgrade that would mix log formats in one cluster. Leaves the hosts as they were.
- name: Read the node's log format
  ansible.builtin.command:
    cmd: sh -s
    stdin: "{{ lookup('ansible.builtin.file', 'log_format.sh') }}"
  register: farfork_node_format
  when: farfork_host.version != ''
  changed_when: false
  check_mode: false

# The machine that runs the playbook may be unable to run the program.
- name: Read the log format of the packages, on one host
  when: inventory_hostname == ansible_play_hosts_all | first
  check_mode: false
  vars:
    package: "{{ farfork_unpacked.path }}/farfork.{{ farfork_host.packages }}"
  block:
    - name: Create a temporary directory
      ansible.builtin.tempfile:
        path: /var/cache # /tmp may be mounted with noexec
        prefix: farfork.
        state: directory
      register: farfork_unpacked
      changed_when: false
    - name: Copy the program's package
      ansible.builtin.copy:
        src: "{{ farfork_files | reject('search', '/farfork-guests[^/]*$') | first }}"
        dest: "{{ package }}"
        mode: "0600"
      changed_when: false
      diff: false
    - name: Ask the new program for its log format
      ansible.builtin.command:
        cmd: sh -s
        stdin: "{{ lookup('ansible.builtin.file', 'log_format.sh') }}"
      environment:
        PACKAGE: "{{ package }}"
      register: farfork_package_format
      changed_when: false
  always:
    - name: Remove the temporary directory
      ansible.builtin.file:
        path: "{{ farfork_unpacked.path }}"
        state: absent
      when: farfork_unpacked.path is defined
      changed_when: false

- name: Record the log formats
  ansible.builtin.set_fact:
    farfork_new_format: "{{ hostvars[ansible_play_hosts_all | first].farfork_package_format.stdout | int }}"
    farfork_old_formats: "{{ installed | map(attribute='farfork_node_format.stdout') | map('int') | unique | sort }}"
  vars:
    installed: "{{ ansible_play_hosts_all | map('extract', hostvars) | selectattr('farfork_host.version') }}"

- name: Check a change of the log format
  when: farfork_old_formats | reject('equalto', farfork_new_format | int) | list != []
  block:
    # After an interrupted run there may be no quorum, and so no list.
    - name: List the nodes
      ansible.builtin.command: farfork node ls --output json
      register: farfork_nodes
      changed_when: false
      check_mode: false
      failed_when: false

    - name: Check that all nodes change their log format together
      ansible.builtin.assert:
        that: reasons | length == 0
        fail_msg: >-
          the nodes have {{ formats[:-1] | join(' and ') }}, and the packages have {{ formats | last }}: {{ reasons | first | default('') }}.
          Nothing was changed (docs/operations.md, Upgrade)
        quiet: true
      run_once: true
      vars:
        formats: >-
          {{ (farfork_old_formats + [farfork_new_format]) | map('regex_replace', '^', 'log format ')
          | map('replace', 'log format 0', 'a log format from before 1.0.0') }}
        up: "{{ farfork_rows | selectattr('life', 'equalto', 'up') | map(attribute='name') }}"
        omitted: "{{ (farfork_hosts + up) | unique | reject('in', ansible_play_hosts_all + groups['farfork_new'] | default([])) }}"
        reasons: "{{ needs | rejectattr('holds') | map(attribute='otherwise') }}"
        needs:
          - holds: "{{ farfork_old_formats | max <= farfork_new_format | int }}"
            otherwise: an older program cannot read the nodes' data, so use newer packages
          - holds: "{{ at_once | default(false) | bool }}"
            otherwise: >-
              nodes of different log formats cannot form a cluster. Run this playbook with -e at_once=true. It then pauses all machines
              unless the nodes preserve them, stops all nodes, replaces the program, and starts them
          - holds: "{{ omitted | length == 0 }}"
            otherwise: >-
              all nodes must be upgraded together, but this run omits {{ omitted | join(', ') }}. Run it without --limit,
              and first stop the nodes that are not in the inventory, such as the workers of a pool
