---
# Each task ends on all hosts before the next one begins, so old and new programs never run at the same time.
# The steps that need no stopped node come first, which keeps the outage short.
- name: Copy the packages
  ansible.builtin.import_tasks: copy.yml

- name: Configure
  ansible.builtin.import_tasks: settings.yml

- name: Check whether the node preserves its machines
  ansible.builtin.command:
    cmd: sh -s
    stdin: "{{ lookup('ansible.builtin.file', 'on_stop.sh') }}"
  register: farfork_on_stop
  when: farfork_host.runs
  changed_when: false
  check_mode: false

- name: Pause the machines that the stop would kill
  when: farfork_host.runs and farfork_on_stop.stdout != 'preserve' and not ansible_check_mode
  block:
    - name: List the nodes
      ansible.builtin.command: farfork node ls --output json
      register: farfork_nodes
      changed_when: false

    - name: Pause the machines
      ansible.builtin.import_tasks: pause.yml

    - name: Check that all machines are paused
      ansible.builtin.assert:
        that: errors | length == 0
        fail_msg: >-
          stopping {{ inventory_hostname }} would kill machines that cannot be paused: {{ errors | join('; ') }}. No node was stopped.
          Kill those machines, and run this playbook again. `farfork ls --paused` lists the others, which stay paused
        quiet: true
      vars:
        # A machine may have ended meanwhile.
        unpaused: "{{ farfork_paused.results | rejectattr('rc', 'equalto', 0) | rejectattr('stderr', 'search', 'not found') }}"
        errors: "{{ unpaused | map(attribute='item') | zip(unpaused | map(attribute='stderr')) | map('join', ': ') }}"

# Ansible works on a few hosts at a time. If it waited here, the first nodes would move their machines to the later ones.
- name: Tell the node to stop
  ansible.builtin.systemd_service:
    name: farfork
    state: stopped
    no_block: true
  when: farfork_host.runs

- name: Wait until the node has stopped
  ansible.builtin.systemd_service:
    name: farfork
    state: stopped
  when: farfork_host.version != ''

- name: Read the result of the stop
  ansible.builtin.command: systemctl show --property Result --value farfork # noqa: command-instead-of-module
  register: farfork_stopped
  when: farfork_host.runs
  changed_when: false
  check_mode: false

- name: Install
  ansible.builtin.import_tasks: install.yml

- name: Start the node
  ansible.builtin.import_tasks: start.yml

- name: Undrain the node if it was drained
  ansible.builtin.command: farfork node undrain {{ inventory_hostname }}
  delegate_to: "{{ farfork_voter }}"
  changed_when: true
  when: farfork_row.is_draining

- name: Resume the paused machines
  ansible.builtin.import_tasks: resume.yml

- name: Check that the stop has lost no machine
  ansible.builtin.assert:
    that: not farfork_host.runs or farfork_stopped.stdout == 'success'
    fail_msg: >-
      the upgrade is complete, but {{ inventory_hostname }} did not stop cleanly, and may have killed machines.
      `farfork ls --all` lists them as NODE_LOST
    quiet: true
