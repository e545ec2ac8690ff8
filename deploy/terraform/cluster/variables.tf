variable "hosts" {
  description = <<-EOT
    The hosts of the cluster, keyed by node name:
      address       address for ssh and, unless node_address is set, for the other nodes
      node_address  address for the other nodes
      user, port    ssh user and port
      votes         whether the node is a voter; a cluster has 1, 3, 5 or 7
      labels        labels for job placement
  EOT
  type = map(object({
    address      = string
    node_address = optional(string)
    user         = optional(string, "root")
    port         = optional(number)
    votes        = optional(bool, false)
    labels       = optional(map(string), {})
  }))
  nullable = false

  validation {
    condition     = alltrue([for name in keys(var.hosts) : can(regex("^[a-z0-9][a-z0-9._-]{0,63}$", name)) && !strcontains(name, "..")])
    error_message = "A node name must have 1 to 64 characters from a-z 0-9 . _ -, begin with a letter or a digit, and have no two dots in a row."
  }

  validation {
    condition     = contains([1, 3, 5, 7], length([for host in var.hosts : host if host.votes]))
    error_message = "Set votes = true on 1, 3, 5 or 7 hosts: an even number of voters tolerates no more failures than the odd number below it."
  }

  validation {
    condition = alltrue(flatten([for host in var.hosts : [
      for address in [host.address, coalesce(host.node_address, host.address)] :
      can(regex("^[0-9.]+$", address)) ? can(cidrhost("${address}/32", 0)) :
      strcontains(address, ":") ? can(cidrhost("${address}/128", 0)) : can(regex("^[0-9A-Za-z][0-9A-Za-z.-]*$", address))
    ]]))
    error_message = "An address must be an IP address or a host name. Set the ssh user and port in their own fields."
  }

  validation {
    condition = (
      length(distinct([for host in var.hosts : "${host.address} ${coalesce(host.port, 22)}"])) == length(var.hosts) &&
      length(distinct([for host in var.hosts : coalesce(host.node_address, host.address)])) == length(var.hosts)
    )
    error_message = "Two hosts have the same address."
  }

  validation {
    condition     = alltrue([for host in var.hosts : can(regex("^[1-9][0-9]{0,4}$", coalesce(host.port, 22))) && coalesce(host.port, 22) < 65536])
    error_message = "A port must be a number from 1 to 65535."
  }

  validation {
    condition = alltrue(flatten([for host in var.hosts : [
      for key, value in host.labels :
      can(regex("^[^\\s\"'\\\\=]+$", key)) && can(regex("^[^\\s\"'\\\\]+$", value)) && length("${key}${value}") <= 127
    ]]))
    error_message = "A label's key and value must together have at most 127 characters, without spaces, quotes or backslashes. The key must not contain \"=\"."
  }
}

variable "store_bucket" {
  description = "Bucket that keeps the cluster's templates and paused machines, for example \"s3://images/farfork\". null: none."
  type        = string
  default     = null

  validation {
    condition     = var.store_bucket == null || can(regex("^s3://[A-Za-z0-9._-]{3,63}(/[A-Za-z0-9._-]+)*/?$", var.store_bucket))
    error_message = "Write the bucket as s3://BUCKET or s3://BUCKET/PREFIX."
  }
}

variable "store_bucket_region" {
  description = "AWS region of store_bucket, and of the buckets of backups, for example \"eu-central-1\". null: us-east-1, unless Ansible sets another."
  type        = string
  default     = null

  validation {
    condition     = var.store_bucket_region == null || can(regex("^[a-z0-9-]+$", var.store_bucket_region))
    error_message = "Write the region as eu-central-1."
  }
}

variable "store_limit" {
  description = "Maximum size of each node's image store, for example \"80GiB\". null: only the disk limits it."
  type        = string
  default     = null

  validation {
    condition     = var.store_limit == null || can(regex("^[1-9][0-9]*[MG]iB$", var.store_limit))
    error_message = "Write the limit as 500MiB or 80GiB."
  }
}

variable "wait" {
  description = "Timeout for each host to accept ssh, for example \"10m\". Terraform then waits for cloud-init to finish. null: do not wait."
  type        = string
  default     = null

  validation {
    condition     = var.wait == null || can(regex("^[1-9][0-9]*[smh]$", var.wait))
    error_message = "Write the time to wait as 90s, 10m or 1h."
  }
}

variable "private_key_file" {
  description = "Private key file without a passphrase, used while waiting for the hosts. null: use the ssh agent."
  type        = string
  default     = null

  validation {
    condition     = var.private_key_file == null ? true : fileexists(pathexpand(var.private_key_file))
    error_message = "The private key file does not exist."
  }
}
