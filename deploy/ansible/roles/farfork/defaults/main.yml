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
# Maximum size of the node's image store, for example 200GiB.
farfork_store_limit:
# Bucket that keeps the cluster's templates, volumes and paused machines, for example s3://images/farfork. The same for all hosts.
farfork_store_bucket:
# The bucket's endpoint, region and credentials, such as {AWS_REGION: eu-central-1}. Keep secret keys in Ansible Vault.
farfork_store_bucket_env: {}
# Region of a bucket at AWS, as in the inventories of Terraform. Ignored if the variables above have a region or an endpoint.
farfork_store_bucket_region:
# Public keys, one of which must have signed a template that is pulled from a registry. The same for all hosts.
farfork_template_keys: []
# Whether guests can reach the internet through the router in user space, which changes nothing on the host.
farfork_guest_router: false
# HTTP proxy for guests' TCP to the internet, as http://[USER:PASSWORD@]HOST[:PORT]. Needs the router. Keep a password in Ansible Vault.
farfork_guest_proxy: ""
# Whether that proxy is sent names instead of addresses. It must then itself refuse internal addresses.
farfork_guest_proxy_by_name: false
# Additional flags for `farfork node`, as one string.
farfork_flags: ""

# Output directory of `make package` on the machine that runs the playbook. Nothing is downloaded.
farfork_packages: "{{ playbook_dir }}/../../target/package"
# Timeout for draining a node during an upgrade or a removal.
farfork_drain_seconds: 3600
# Time that an upgrade gives a node for moving its machines, before it pauses the rest.
farfork_move_seconds: 60
