---
- name: Write the node's settings
  ansible.builtin.copy:
    content: |
      # Written by Ansible. Changes take effect when the node restarts. upgrade.yml drains each node first.
      FARFORK_NODE="{{ flags | select | join(' ') }}"
    dest: /etc/default/farfork
    mode: "0644"
  vars:
    flags:
      - --listen {{ farfork_wildcard }}:{{ farfork_port }}
      - --advertise {{ farfork_endpoint }}
      - "{{ '--https ' ~ farfork_wildcard ~ ':' ~ farfork_https_port if farfork_https_port else '' }}"
      - "{{ farfork_labels | dictsort | map('join', '=') | map('regex_replace', '^', '--node-label ') | join(' ') }}"
      - "{{ '--store-limit ' ~ farfork_store_limit if farfork_store_limit else '' }}"
      - "{{ '--store-bucket ' ~ farfork_store_bucket if farfork_store_bucket else '' }}"
      - "{{ farfork_template_keys | map('regex_replace', '^', '--template-key ') | join(' ') }}"
      - "{{ '--guest-router' if farfork_guest_router | bool else '' }}"
      - "{{ '--guest-proxy-by-name' if farfork_guest_proxy_by_name | bool else '' }}"
      - "{{ farfork_flags }}"

- name: Create the directory of the node's secrets
  ansible.builtin.file:
    path: /etc/farfork
    state: directory
    mode: "0755"
  when: farfork_has_proxy or farfork_bucket_variables | length > 0

- name: Remove the URL of the guests' proxy
  ansible.builtin.file:
    path: /etc/farfork/guest-proxy.env
    state: absent
  when: not farfork_has_proxy

- name: Write the URL of the guests' proxy
  ansible.builtin.copy:
    content: |
      # Written by Ansible. Changes take effect when the node restarts.
      FARFORK_GUEST_PROXY={{ farfork_guest_proxy }}
    dest: /etc/farfork/guest-proxy.env
    mode: "0600"
  when: farfork_has_proxy
  diff: false
  no_log: true

- name: Remove the bucket's variables
  ansible.builtin.file:
    path: /etc/farfork/bucket.env
    state: absent
  when: farfork_bucket_variables | length == 0

- name: Install the bucket's variables
  when: farfork_bucket_variables | length > 0
  vars:
    lines: "{{ farfork_bucket_variables | dictsort | map('join', '=') }}"
  block:
    - name: Check the bucket's variables
      ansible.builtin.assert:
        # systemd would interpret these characters.
        that: lines | reject('match', pattern) | list | length == 0
        fail_msg: names in farfork_store_bucket_env must begin with AWS_, and values must not contain spaces, quotes or backslashes
        quiet: true
      vars:
        pattern: '^AWS_[A-Z0-9_]+=[^\s\x22\x27\x5c]+\Z'
    - name: Write the bucket's variables
      ansible.builtin.copy:
        content: |
          # Written by Ansible. Changes take effect when the node restarts.
          {{ lines | join(newline) }}
        dest: /etc/farfork/bucket.env
        mode: "0600"
      vars:
        newline: "\n"
      diff: false
      no_log: true
