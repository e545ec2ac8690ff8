terraform {
  required_version = ">= 1.9"
}

locals {
  inventory = {
    farfork = {
      hosts = {
        for name, host in var.hosts : name => merge(
          { ansible_host = host.address, ansible_user = host.user },
          host.user == "root" ? {} : { ansible_become = true },
          host.port == null ? {} : { ansible_port = host.port },
          host.votes ? { farfork_votes = true } : {},
          host.node_address == null ? {} : { farfork_address = host.node_address },
          length(host.labels) == 0 ? {} : { farfork_labels = host.labels },
          var.store_limit == null ? {} : { farfork_store_limit = var.store_limit },
          var.store_bucket == null ? {} : { farfork_store_bucket = var.store_bucket },
          var.store_bucket_region == null ? {} : { farfork_store_bucket_region = var.store_bucket_region },
        )
      }
    }
  }
}

resource "terraform_data" "ready" {
  for_each = var.wait == null ? {} : var.hosts

  triggers_replace = [each.value.address, each.value.port]

  connection {
    host        = each.value.address
    port        = each.value.port
    user        = each.value.user
    private_key = var.private_key_file == null ? null : file(pathexpand(var.private_key_file))
    timeout     = var.wait
  }

  provisioner "remote-exec" {
    # cloud-init exits with 2 after recoverable errors, and with 1 if it failed.
    inline = ["if command -v cloud-init >/dev/null; then cloud-init status --wait --long; [ $? -ne 1 ]; fi"]
  }
}
