---
# Changes nothing.
- name: Gather facts about the host
  ansible.builtin.command:
    cmd: sh -s
    stdin: "{{ lookup('ansible.builtin.file', 'look.sh') }}"
  environment:
    CONTROLLER: "{{ '%s' | strftime }}"
  register: farfork_look
  changed_when: false
  check_mode: false

- name: Record the facts
  ansible.builtin.set_fact:
    farfork_host: "{{ farfork_look.stdout | from_json | combine({'wants': farfork_has_vote, 'endpoint': farfork_endpoint}) }}"

- name: Check the host's prerequisites
  ansible.builtin.assert:
    that: reasons | length == 0
    fail_msg: "{{ inventory_hostname }}: {{ reasons | join('; ') }}"
    quiet: true
  vars:
    reasons: "{{ needs | rejectattr('holds') | map(attribute='otherwise') }}"
    needs:
      - holds: "{{ inventory_hostname is match('[a-z0-9][a-z0-9._-]{0,63}$') }}"
        otherwise: a node name must consist of a-z 0-9 . _ - and begin with a letter or a digit (rename the host in the inventory)
      - holds: "{{ farfork_labels | dictsort | flatten | map('string') | reject('match', '[^\\s\"\\\\]+$') | list == [] }}"
        otherwise: a label in farfork_labels is empty or contains a space, a quote or a backslash
      - holds: "{{ farfork_flags is not search('[\"\\\\\\n]') }}"
        otherwise: farfork_flags contains a quote, a backslash or a newline, which the service's environment file does not support
      - holds: "{{ not farfork_guest_router | bool or farfork_flags is not search('--guest-(network|nat|router)') }}"
        otherwise: farfork_guest_router conflicts with --guest-network, --guest-nat and --guest-router in farfork_flags (remove those flags)
      - holds: "{{ farfork_flags is not search('--guest-proxy[ =]') }}"
        otherwise: every user of the host could read --guest-proxy in farfork_flags (set farfork_guest_proxy instead)
      - holds: "{{ farfork_guest_router | bool or not farfork_has_proxy }}"
        otherwise: farfork_guest_proxy needs farfork_guest_router
      - holds: "{{ not farfork_has_proxy or farfork_guest_proxy | string is match(farfork_proxy_pattern) }}"
        otherwise: farfork_guest_proxy must begin with http://, and any spaces, quotes or backslashes in it must be percent-encoded
      - holds: "{{ farfork_has_proxy or not farfork_guest_proxy_by_name | bool }}"
        otherwise: farfork_guest_proxy_by_name needs farfork_guest_proxy
      - holds: "{{ farfork_host.machine == 'x86_64' }}"
        otherwise: farfork requires x86-64, but this host is {{ farfork_host.machine }}
      - holds: "{{ farfork_host.ahead | int | abs < 60 }}"
        otherwise: >-
          its clock is {{ farfork_host.ahead | int | abs }} s {{ 'ahead of' if farfork_host.ahead | int > 0 else 'behind' }} this machine's,
          but the nodes' clocks must agree (run an NTP client on the host)
      - holds: "{{ farfork_host.free | int >= 1024 }}"
        otherwise: "{{ farfork_host.free }} MiB are free on /usr or /var, and 1024 are needed"
      - holds: "{{ farfork_host.place.name | default(inventory_hostname) == inventory_hostname }}"
        otherwise: the cluster knows this host as {{ farfork_host.place.name | default }} (use that name in the inventory)
      - holds: "{{ farfork_host.own == '' }}"
        otherwise: "{{ farfork_host.own }}would override the packaged files: remove them (docs/operations.md, Upgrade)"
