---
# Creates a cluster, adds hosts to it, or resumes an interrupted run. Never stops a running node.
- name: Check all hosts before changing anything
  hosts: farfork
  become: true
  gather_facts: false
  any_errors_fatal: true # an unreachable host could hold the existing cluster, so do not risk creating a second one
  tasks:
    - name: Check the host
      ansible.builtin.import_role: {name: farfork, tasks_from: look}
    - name: Find the packages
      ansible.builtin.import_role: {name: farfork, tasks_from: packages}
      when: "'name' not in farfork_host.place or farfork_host.version == ''"
    - name: Plan
      ansible.builtin.import_role: {name: farfork, tasks_from: plan}
    - name: Report the plan for new hosts
      ansible.builtin.debug:
        msg: "{{ 'creates a cluster' if inventory_hostname == farfork_founder else 'joins the cluster' }}"
      when: ansible_check_mode and not farfork_is_member
    - name: Skip new hosts in check mode, because nothing is installed there
      ansible.builtin.group_by:
        key: farfork_{{ 'left_out' if ansible_check_mode and not farfork_is_member else 'deployed' }}
      changed_when: false

- name: Install farfork and create the cluster
  hosts: farfork_deployed
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Install on hosts that lack farfork
      when: not farfork_is_member or farfork_host.version == '' # upgrade.yml handles existing installations
      block:
        - name: Copy the packages
          ansible.builtin.import_role: {name: farfork, tasks_from: copy}
        - name: Install
          ansible.builtin.import_role: {name: farfork, tasks_from: install}
    - name: Configure
      ansible.builtin.import_role: {name: farfork, tasks_from: settings}
    - name: Create the cluster
      ansible.builtin.command:
        cmd: farfork cluster init --name {{ inventory_hostname }} --advertise {{ farfork_endpoint }}
        creates: /var/lib/farfork/cluster.json
      when: inventory_hostname == farfork_founder
    - name: Start
      ansible.builtin.import_role: {name: farfork, tasks_from: start}
      when: farfork_is_member or inventory_hostname == farfork_founder

- name: Add the other nodes
  hosts: farfork_deployed
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Join
      ansible.builtin.import_role: {name: farfork, tasks_from: join}
      when: not farfork_is_member and inventory_hostname != farfork_founder
    - name: Give voters the passphrase
      ansible.builtin.import_role: {name: farfork, tasks_from: passphrase}
      when: farfork_has_vote and inventory_hostname != farfork_founder
    - name: Start
      ansible.builtin.import_role: {name: farfork, tasks_from: start}
      when: not farfork_is_member and inventory_hostname != farfork_founder
