---
- name: Write the node's settings
  ansible.builtin.copy:
    content: |
      # Written by Ansible. Changes take effect when the node restarts, which kills its machines. upgrade.yml drains each node first.
      FARFORK_NODE="{{ flags | select | join(' ') }}"
    dest: /etc/default/farfork
    mode: "0644"
  vars:
    flags:
      - --listen {{ farfork_wildcard }}:{{ farfork_port }}
      - --advertise {{ farfork_endpoint }}
      - "{{ '--https ' ~ farfork_wildcard ~ ':' ~ farfork_https_port if farfork_https_port else '' }}"
      - "{{ farfork_labels | dictsort | map('join', '=') | map('regex_replace', '^', '--label ') | join(' ') }}"
      - "{{ farfork_flags }}"
