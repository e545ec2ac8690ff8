output "inventory" {
  description = "The hosts as an Ansible inventory in YAML, with the group farfork. Available once the hosts are ready."
  value       = module.cluster.inventory
}

output "workers" {
  description = "Name of the workers' autoscaling group, or null."
  value       = one([for group in aws_autoscaling_group.workers : group.name])
}
