output "inventory" {
  description = "The hosts as an Ansible inventory in YAML, with the group farfork. Available once the hosts are ready."
  value       = module.cluster.inventory
}
