---
# Resumes the machines that pause.yml has paused.
- name: Resume the paused machines
  ansible.builtin.command: farfork resume {{ item }}
  loop: "{{ farfork_paused.results | default([]) | selectattr('rc', 'equalto', 0) | map(attribute='item') }}"
  register: farfork_resumed
  # A client may have resumed or killed the machine meanwhile.
  failed_when: farfork_resumed.rc != 0 and 'not found' not in farfork_resumed.stderr
  until: farfork_resumed is not failed
  retries: 10
  delay: 3
  changed_when: farfork_resumed.rc == 0
