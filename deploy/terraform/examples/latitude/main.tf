# Untested. Orders three servers at Latitude.sh, billed by the hour.
terraform {
  required_providers {
    latitudesh = { source = "latitudesh/latitudesh" }
  }
}

resource "latitudesh_server" "host" {
  for_each         = toset(["node-1", "node-2", "node-3"])
  hostname         = each.key
  plan             = "m4-metal-medium"
  site             = "ASH"
  operating_system = "ubuntu_24_04_x64_lts"
  billing          = "hourly"
  project          = "proj_..."
  ssh_keys         = ["ssh_..."]
}

module "cluster" {
  source = "../../cluster"
  wait   = "30m"
  hosts  = { for name, server in latitudesh_server.host : name => { address = server.primary_ipv4, user = "ubuntu", votes = true } }
}

output "inventory" {
  value = module.cluster.inventory
}
