---
# Changes nothing.
- name: Find the packages
  ansible.builtin.set_fact:
    farfork_files: "{{ query('ansible.builtin.fileglob', farfork_packages ~ '/farfork*' ~ kind) | sort }}"
  vars:
    kind: "{{ 'amd64.deb' if farfork_host.packages == 'deb' else 'x86_64.rpm' }}"

- name: Check that there is exactly one version of each package
  ansible.builtin.assert:
    that: farfork_files | length == 2
    fail_msg: >-
      {{ inventory_hostname }} needs exactly one farfork and one farfork-guests package, but {{ farfork_packages }}
      has {{ farfork_files | map('basename') | join(', ') | default('none', true) }}: build them with `make package`
    quiet: true

- name: Record the package version
  ansible.builtin.set_fact:
    farfork_version: "{{ names | map('regex_search', pattern, '\\1') | select | flatten | first }}"
  vars:
    names: "{{ farfork_files | map('basename') }}"
    pattern: ^farfork[_-]([0-9].*)[_.](amd64|x86_64)[.]
