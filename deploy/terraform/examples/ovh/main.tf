# Untested. Installs Debian 13 on dedicated servers that you have already ordered, erasing all data on them.
terraform {
  required_providers {
    ovh = { source = "ovh/ovh" }
  }
}

locals {
  servers = { node-1 = "ns1000001.ip-192-0-2.eu", node-2 = "ns1000002.ip-192-0-2.eu", node-3 = "ns1000003.ip-192-0-2.eu" }
}

data "ovh_dedicated_server" "host" {
  for_each     = local.servers
  service_name = each.value
}

resource "ovh_dedicated_server_reinstall_task" "debian" {
  for_each     = local.servers
  service_name = each.value
  os           = "debian13_64"
  customizations {
    hostname = each.key
    ssh_key  = file(pathexpand("~/.ssh/id_ed25519.pub"))
  }
}

module "cluster" {
  source     = "../../cluster"
  wait       = "30m"
  hosts      = { for name, server in data.ovh_dedicated_server.host : name => { address = server.ip, user = "debian", votes = true } }
  depends_on = [ovh_dedicated_server_reinstall_task.debian]
}

output "inventory" {
  value = module.cluster.inventory
}
