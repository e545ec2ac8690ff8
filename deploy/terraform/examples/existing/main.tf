# Existing hosts, each reachable by ssh as root.
module "cluster" {
  source = "../../cluster"
  wait   = "10m"

  hosts = {
    node-1 = { address = "192.0.2.1", votes = true }
    node-2 = { address = "192.0.2.2", votes = true }
    node-3 = { address = "192.0.2.3", votes = true }
    node-4 = { address = "192.0.2.4", labels = { rack = "b" } }
  }
}

output "inventory" {
  value = module.cluster.inventory
}
