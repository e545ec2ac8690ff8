---
# Whether the node is a voter. A cluster has one, three, five or seven voters.
farfork_votes: false
# Address or host name, and UDP port, at which other nodes reach this node.
farfork_address: "{{ ansible_host | default(inventory_hostname) }}"
farfork_port: 7117
# TCP port of the HTTPS API, for example 7118. Without it, the API is available only on the host itself.
farfork_https_port:
# Labels for placement, such as {zone: a}.
farfork_labels: {}
# Additional flags for `farfork node`, as one string.
farfork_flags: ""

# Output directory of `make package` on the machine that runs the playbook. Nothing is downloaded.
farfork_packages: "{{ playbook_dir }}/../../target/package"
# Timeout for draining a node during an upgrade or a removal.
farfork_drain_seconds: 3600
