---
# INI inventories give strings instead of booleans.
farfork_has_vote: "{{ farfork_votes | bool }}"
farfork_hosts: "{{ groups['farfork'] | default([]) }}"
farfork_voters: >-
  {{ farfork_hosts | zip(farfork_hosts | map('extract', hostvars) | map(attribute='farfork_votes', default=false) | map('bool'))
  | selectattr('1') | map('first') }}
# The node that runs commands such as drain for this node, which must be a voter.
farfork_voter: "{{ inventory_hostname if farfork_has_vote else farfork_voters | first }}"

farfork_wildcard: "{{ '[::]' if ':' in farfork_address else '0.0.0.0' }}"
farfork_endpoint: "{{ '[' ~ farfork_address ~ ']' if ':' in farfork_address else farfork_address }}:{{ farfork_port }}"

farfork_bucket_variables: >-
  {{ farfork_store_bucket_env | combine({'AWS_REGION': farfork_store_bucket_region})
  if farfork_store_bucket_region and not farfork_store_bucket_env | select('search', 'REGION|ENDPOINT') | list
  else farfork_store_bucket_env }}

farfork_has_proxy: "{{ farfork_guest_proxy | default('', true) | length > 0 }}"
# systemd would interpret spaces, quotes and backslashes in the environment file.
farfork_proxy_pattern: '^http://[^\s\x22\x27\x5c]+\Z'

# From the last output of `farfork node ls`: all rows, and this node's row.
farfork_rows: "{{ (farfork_nodes.stdout | default('{}', true) | from_json).nodes | default([]) }}"
farfork_row: "{{ farfork_rows | selectattr('name', 'equalto', inventory_hostname) | first | default({}) }}"
farfork_is_heard: "{{ farfork_row.life | default('') == 'up' and farfork_row.votes == farfork_has_vote }}"
# A cluster's only node keeps its images, because no other node can take them.
farfork_is_empty: >-
  {{ farfork_row != {} and farfork_row.in_use.machines == 0
  and farfork_row.moves == 0 and (farfork_row.images == 0 or farfork_rows | length == 1) }}

# Resolve a relative path against the directory in which the playbook was started.
farfork_backup: "{{ [lookup('ansible.builtin.env', 'PWD'), backup] | path_join }}"
farfork_is_bucket: "{{ backup is match('s3://') }}"
# Earlier releases saved exported templates instead.
farfork_has_backups: "{{ farfork_is_bucket | bool or (farfork_backup ~ '/farfork-backup') is directory }}"
farfork_staging: /var/backups/farfork
