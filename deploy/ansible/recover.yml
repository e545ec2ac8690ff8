---
# Continues a cluster whose majority is gone for good, with one voter: -e node=node-1. Afterwards, site.yml adds the other hosts again.
#   -e sure=true   carry it out. Without it, the voter is stopped, says what may be lost, and is started again
# Each other host that can be reached is stopped, which ends its machines, and keeps only its store. The rest of its data directory
# is moved to /var/lib/farfork.old. A host that cannot be reached must not come back with its data.
- name: Recover the cluster on one voter
  hosts: farfork
  become: true
  gather_facts: false
  ignore_unreachable: "{{ inventory_hostname != node | default('') }}"
  any_errors_fatal: true
  vars:
    farfork_is_sure: "{{ sure | default(false) | bool }}"
  tasks:
    - name: Require a voter
      ansible.builtin.assert:
        that: node is defined and node in groups['farfork'] and hostvars[node].farfork_votes | default(false) | bool
        fail_msg: "pass -e node=NAME, with a voter of the inventory"
        quiet: true
      run_once: true
    - name: Check whether any node has a quorum
      ansible.builtin.command: farfork node ls
      register: farfork_quorum
      changed_when: false
      failed_when: false
    - name: Refuse to recover a cluster that works
      ansible.builtin.assert:
        that: farfork_quorum.rc | default(1) != 0
        fail_msg: "{{ inventory_hostname }} has a quorum, so there is nothing to recover"
        quiet: true
    - name: Stop the nodes
      ansible.builtin.systemd_service: {name: farfork, state: stopped}
      when: inventory_hostname == node or farfork_is_sure | bool
    - name: Recover
      ansible.builtin.command: farfork cluster recover {{ '--yes' if farfork_is_sure | bool else '' }}
      register: farfork_recovered
      when: inventory_hostname == node
      changed_when: farfork_is_sure | bool
      failed_when: farfork_recovered.rc != (0 if farfork_is_sure | bool else 2)
    - name: Say what may be lost
      ansible.builtin.debug:
        msg: "{{ farfork_recovered.stderr_lines }}"
      when: inventory_hostname == node
    - name: Keep only the stores of the other hosts
      ansible.builtin.shell:
        cmd: >-
          set -e; umask 077; cd /var/lib/farfork; old=/var/lib/farfork.old/$(date +%s); mkdir -p "$old";
          find . -mindepth 1 -maxdepth 1 ! -name store ! -name cluster.json ! -name lost+found -exec mv -t "$old" {} +; mv cluster.json "$old"
        removes: /var/lib/farfork/cluster.json
      when: inventory_hostname != node and farfork_is_sure | bool
    - name: Start the voter
      ansible.builtin.systemd_service: {name: farfork, state: started}
      when: inventory_hostname == node
