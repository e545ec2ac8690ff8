---
# Removes a node from the cluster: -e node=node-4. A running node is drained first and stopped afterwards; a lost node is just removed.
# Its data stays on the host, and site.yml adds the node again as long as it is in the inventory.
#   -e revoke=true   also bar the node from ever rejoining, for a host whose key may be compromised
- name: Find the node
  hosts: farfork
  become: true
  gather_facts: false
  tasks:
    - name: Require a node name
      ansible.builtin.assert:
        that: node is defined
        fail_msg: "no node given: pass -e node=NAME"
        quiet: true
      run_once: true
    - name: Query the cluster
      ansible.builtin.import_role: {name: farfork, tasks_from: ask}
    - name: Record the node's state
      ansible.builtin.set_fact:
        farfork_life: "{{ rows | selectattr('name', 'equalto', node) | map(attribute='life') | first | default('unknown') }}"
      vars:
        rows: "{{ (hostvars[farfork_asked].farfork_nodes.stdout | from_json).nodes }}"
    - name: Check that the node is known and can be stopped
      ansible.builtin.assert:
        that: farfork_life == 'lost' or farfork_life != 'unknown' and node in farfork_hosts
        fail_msg: >-
          {{ node }} {{ 'is not in the cluster: `farfork node ls` lists the nodes' if farfork_life == 'unknown'
          else 'is running but is not in the inventory: add it there, or stop its service first' }}
        quiet: true
      run_once: true

- name: Drain the node
  hosts: "{{ node | default('farfork') }}"
  become: true
  gather_facts: false
  tasks:
    - name: Drain the node
      ansible.builtin.import_role: {name: farfork, tasks_from: drain}
      when: farfork_life != 'lost'
    - name: Record that the node can be removed
      ansible.builtin.set_fact:
        farfork_is_drained: true

- name: Remove the node
  hosts: farfork
  become: true
  gather_facts: false
  tasks:
    - name: Remove the node and its vote from the cluster
      ansible.builtin.command: farfork node {{ 'revoke' if revoke | default(false) | bool else 'rm' }} {{ node }}
      when: inventory_hostname == farfork_asked and (farfork_life == 'lost' or hostvars[node].farfork_is_drained is defined)
      changed_when: true

- name: Stop the node
  hosts: "{{ node | default('farfork') }}"
  become: true
  gather_facts: false
  tasks:
    - name: Stop and disable the service
      ansible.builtin.systemd_service:
        name: farfork
        enabled: false
        state: stopped
      ignore_unreachable: "{{ farfork_life == 'lost' }}"
      when: farfork_is_drained is defined
