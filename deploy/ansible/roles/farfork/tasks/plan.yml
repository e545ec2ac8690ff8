---
# Decides each host's role from the facts of all hosts.
- name: Plan
  ansible.builtin.set_fact:
    farfork_is_member: "{{ 'name' in farfork_host.place }}"
    farfork_founder: "{{ (voters | select('in', admitting) + voters + members + farfork_voters) | first | default('') }}"
  vars:
    all_hosts: "{{ ansible_play_hosts_all | map('extract', hostvars) }}"
    members: "{{ all_hosts | selectattr('farfork_host.place.name', 'defined') | map(attribute='inventory_hostname') }}"
    # After an interrupted run, some voters may not have the passphrase yet. Set operations would lose the order.
    voters: "{{ farfork_voters | select('in', members) }}"
    admitting: "{{ all_hosts | selectattr('farfork_host.admits') | map(attribute='inventory_hostname') }}"

- name: Check that the inventory describes one valid cluster
  ansible.builtin.assert:
    that: reasons | length == 0
    fail_msg: "{{ reasons | join('; ') }}"
    quiet: true
  run_once: true
  vars:
    all_hosts: "{{ ansible_play_hosts_all | map('extract', hostvars) }}"
    members: "{{ all_hosts | selectattr('farfork_host.place.name', 'defined') }}"
    clusters: "{{ members | groupby('farfork_host.cluster') | map('last') | map('map', attribute='inventory_hostname') | map('join', ', ') }}"
    voters: "{{ farfork_voters | length }}"
    other: "{{ (members | selectattr('farfork_host.votes') | rejectattr('farfork_host.wants') | map(attribute='inventory_hostname'))
      + (members | rejectattr('farfork_host.votes') | selectattr('farfork_host.wants') | map(attribute='inventory_hostname')) }}"
    installed: "{{ members | map(attribute='farfork_host.version') | select | unique }}"
    new: "{{ all_hosts | selectattr('farfork_version', 'defined') | map(attribute='farfork_version') | unique }}"
    reasons: "{{ needs | rejectattr('holds') | map(attribute='otherwise') }}"
    needs:
      - holds: "{{ ansible_play_hosts_all | length == farfork_hosts | length }}"
        otherwise: run this playbook on all hosts of the group farfork, without --limit (an omitted host could hold the existing cluster)
      - holds: "{{ all_hosts | map(attribute='farfork_host.endpoint') | unique | length == all_hosts | length }}"
        otherwise: two hosts have the same address
      - holds: "{{ clusters | length <= 1 }}"
        otherwise: >-
          these hosts belong to {{ clusters | length }} clusters, {{ clusters | join(' and ') }}: give each its own inventory,
          or purge the hosts of one cluster with uninstall.yml -e purge=true --limit HOST
      - holds: "{{ clusters | length > 1 or other == [] }}"
        otherwise: >-
          {{ other | join(', ') }}: farfork_votes differs from the role that the node joined with, which cannot change. Correct the inventory,
          or remove the node, purge it with uninstall.yml -e purge=true --limit HOST, and run this playbook again
      - holds: "{{ voters | int in [1, 3, 5, 7] or members != [] and voters | int > 0 }}"
        otherwise: "{{ voters }} hosts have `farfork_votes: true`: set it on one, three, five or seven hosts"
      - holds: "{{ new == [] or installed == [] or installed == new }}"
        otherwise: >-
          the cluster has version {{ installed | join(' and ') }}, but the packages are {{ new | join(' and ') }}:
          run upgrade.yml on the existing nodes first, then this playbook
