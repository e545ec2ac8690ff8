---
# Installs newer packages while the nodes keep running, then restarts one node at a time. Each node is drained first, and must be up
# again before the next one restarts. Also applies changed inventory settings. Hosts that are not nodes yet are left to site.yml.
#   -e at_once=true   stop all nodes, install the packages, and start the nodes again. Packages of another log format need this
- name: Check all hosts before changing anything
  hosts: farfork
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Check the host
      ansible.builtin.import_role: {name: farfork, tasks_from: look}
    - name: Find the packages
      ansible.builtin.import_role: {name: farfork, tasks_from: packages}
    - name: Order the nodes, non-voters first
      ansible.builtin.group_by:
        key: farfork_{{ 'first' if 'name' in farfork_host.place and not farfork_has_vote else 'last' if 'name' in farfork_host.place else 'new' }}
      changed_when: false
    - name: Check that there is a cluster to upgrade
      ansible.builtin.assert:
        that: groups['farfork_last'] | default([]) | length > 0
        fail_msg: "none of these hosts is a voter of a cluster: create one with site.yml"
        quiet: true
      run_once: true

- name: Check the cluster before changing anything
  hosts: farfork_first:farfork_last
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Compare the log formats
      ansible.builtin.import_role: {name: farfork, tasks_from: log_format}
    - name: Check that every node is running
      ansible.builtin.assert:
        that: farfork_host.runs or at_once | default(false) | bool
        fail_msg: >-
          the node on {{ inventory_hostname }} is not running: start it with site.yml,
          or add -e at_once=true to finish an interrupted upgrade of all nodes at once
        quiet: true

- name: Upgrade all nodes at once
  hosts: farfork_first:farfork_last
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Upgrade
      ansible.builtin.include_role: {name: farfork, tasks_from: upgrade_at_once}
      when: at_once | default(false) | bool

- name: Install while the nodes keep running
  hosts: farfork_first:farfork_last
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Prepare the restarts
      when: not at_once | default(false) | bool
      block:
        - name: Check that all nodes are up
          ansible.builtin.import_role: {name: farfork, tasks_from: all_up}
        - name: Copy the packages
          ansible.builtin.import_role: {name: farfork, tasks_from: copy}
        - name: Install
          ansible.builtin.import_role: {name: farfork, tasks_from: install}
        - name: Configure
          ansible.builtin.import_role: {name: farfork, tasks_from: settings}
        - name: Check whether the node needs a restart
          ansible.builtin.import_role: {name: farfork, tasks_from: outdated}

- name: Restart one by one
  hosts: farfork_first:farfork_last
  become: true
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Restart
      ansible.builtin.include_role: {name: farfork, tasks_from: restart}
      when: not at_once | default(false) | bool and farfork_outdated
