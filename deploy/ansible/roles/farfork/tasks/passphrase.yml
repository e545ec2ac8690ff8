---
# With the passphrase of the certificate authority (CA), this voter can also admit nodes and renew certificates.
- name: Check whether the passphrase is installed
  ansible.builtin.stat:
    path: /etc/farfork/ca-passphrase
    get_checksum: false
  register: farfork_passphrase_file

- name: Read the CA passphrase
  ansible.builtin.slurp:
    src: /etc/farfork/ca-passphrase
  delegate_to: "{{ farfork_founder }}"
  register: farfork_passphrase
  when: not farfork_passphrase_file.stat.exists
  no_log: true

- name: Install the passphrase
  ansible.builtin.shell:
    cmd: umask 077 && mkdir -p -m 755 /etc/farfork && cat >/etc/farfork/.new && mv /etc/farfork/.new /etc/farfork/ca-passphrase
    stdin: "{{ farfork_passphrase.content | b64decode }}"
    stdin_add_newline: false
    creates: /etc/farfork/ca-passphrase
  when: not farfork_passphrase_file.stat.exists
  no_log: true
