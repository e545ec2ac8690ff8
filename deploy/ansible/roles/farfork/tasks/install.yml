---
# Installs the packages that copy.yml has put on the host.
- name: Install the packages with apt
  ansible.builtin.apt:
    deb: /var/cache/{{ item }}.deb
    install_recommends: false
  loop: [farfork, farfork-guests]
  when: farfork_host.packages == 'deb'

- name: Install the packages with dnf
  ansible.builtin.dnf:
    name: [/var/cache/farfork.rpm, /var/cache/farfork-guests.rpm]
    disable_gpg_check: true # `make package` does not sign the packages
  when: farfork_host.packages == 'rpm'

- name: Run farfork doctor with the service's limits
  ansible.builtin.command: >-
    systemd-run --quiet --pipe --wait --property Delegate=yes --property LimitNOFILE=1048576 --property TasksMax=infinity
    farfork doctor --output json
  register: farfork_doctor
  changed_when: false
  failed_when: false

- name: Check that the host can run machines
  ansible.builtin.assert:
    that: farfork_doctor.rc == 0
    fail_msg: "{{ inventory_hostname }} cannot run machines: {{ lacks | default(farfork_doctor.stderr, true) }}"
    quiet: true
  vars:
    items: "{{ (farfork_doctor.stdout | default('{}', true) | from_json).get('items', []) | selectattr('status', 'equalto', 'fail') }}"
    lacks: "{{ items | map(attribute='found') | zip(items | map(attribute='remedy')) | map('join', ': ') | join('; ') }}"
