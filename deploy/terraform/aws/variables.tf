variable "hosts" {
  description = <<-EOT
    The hosts to create, keyed by node name:
      type       an x86-64 instance type with KVM: *.metal, or one with nested virtualization
      subnet_id  overrides the common subnet; must be in the same VPC
      votes      whether the node is a voter; a cluster has 1, 3, 5 or 7
      labels     labels for job placement
  EOT
  type = map(object({
    type      = string
    subnet_id = optional(string)
    votes     = optional(bool, false)
    labels    = optional(map(string), {})
  }))
  nullable = false
}

variable "name" {
  description = "Name prefix of all resources. Must be unique per cluster within a region."
  type        = string
  default     = "farfork"
}

variable "subnet_id" {
  description = "The default subnet of the hosts."
  type        = string
}

variable "key_name" {
  description = "The EC2 key pair that Ansible logs in with."
  type        = string
}

variable "ssh_cidrs" {
  description = "Networks allowed to connect by ssh (TCP 22), for example [\"198.51.100.7/32\"]. Must include the host that runs Terraform and Ansible."
  type        = set(string)

  validation {
    condition     = alltrue([for cidr in var.ssh_cidrs : try(cidrsubnet(cidr, 0, 0), "") == cidr])
    error_message = "Write networks as 198.51.100.0/24 or 2001:db8::/32, with no host bits set."
  }
}

variable "api_cidrs" {
  description = "Networks allowed to connect to the API (HTTPS, TCP 7118)."
  type        = set(string)

  validation {
    condition     = alltrue([for cidr in var.api_cidrs : try(cidrsubnet(cidr, 0, 0), "") == cidr])
    error_message = "Write networks as 198.51.100.0/24 or 2001:db8::/32, with no host bits set."
  }
}

variable "public" {
  description = "Whether hosts get public addresses for ssh. If false, run Terraform and Ansible where the private addresses are reachable."
  type        = bool
  default     = true
}

variable "disk_gib" {
  description = "Size of each host's disk in GiB. The disk stores images and templates."
  type        = number
  default     = 100
}

variable "store_bucket" {
  description = "An existing bucket that keeps the cluster's templates and paused machines, for example \"s3://images/farfork\". null: none."
  type        = string
  default     = null
}

variable "store_bucket_region" {
  description = "Region of store_bucket, and of the buckets of backups. null: the region of the hosts."
  type        = string
  default     = null
}

variable "store_limit" {
  description = "Maximum size of each node's image store, for example \"80GiB\". null: only the disk limits it."
  type        = string
  default     = null
}

variable "instance_profile" {
  description = "Name of an existing IAM instance profile for the hosts, whose role may use store_bucket. null: none."
  type        = string
  default     = null
}

variable "ami" {
  description = "A custom AMI: x86-64 with Linux 6.1 or newer. null: the newest Debian 13."
  type        = string
  default     = null
}

variable "user" {
  description = "The ssh user. Debian's images use admin."
  type        = string
  default     = "admin"
}

variable "wait" {
  description = "Timeout for each host to accept ssh, for example \"20m\". Terraform then waits for cloud-init to finish. null: do not wait."
  type        = string
  default     = null
}

variable "private_key_file" {
  description = "Private key file of key_name, used while waiting for the hosts. null: use the ssh agent."
  type        = string
  default     = null
}

variable "workers" {
  description = <<-EOT
    An autoscaling group of workers, which join the cluster by themselves. null: none.
      types            instance types with KVM and the same processor: all *.metal, or all with nested virtualization
      min, max         bounds of the group's size
      spot             whether the workers are spot instances
      subnet_ids       override the common subnet; must be in the same VPC
      package_url      HTTPS address of farfork's Debian package
      package_sha256   the checksum of that file
      guests_url       HTTPS address of the Debian package farfork-guests, which builds need
      guests_sha256    the checksum of that file
      token_parameter  name of an SSM parameter with the token of `farfork cluster pool add`
      labels, flags    labels for job placement, and further flags of `farfork node`
  EOT
  type = object({
    types           = list(string)
    min             = optional(number, 0)
    max             = number
    spot            = optional(bool, false)
    subnet_ids      = optional(list(string))
    package_url     = string
    package_sha256  = string
    guests_url      = optional(string)
    guests_sha256   = optional(string)
    token_parameter = string
    labels          = optional(map(string), {})
    flags           = optional(list(string), [])
  })
  default = null

  validation {
    condition = var.workers == null ? true : alltrue([
      length(var.workers.types) > 0,
      can(regex("^https://[^'[:space:]]+$", var.workers.package_url)),
      can(regex("^[0-9a-f]{64}$", var.workers.package_sha256)),
      can(regex("^[A-Za-z0-9_./-]+$", var.workers.token_parameter)),
      can(regex("^[A-Za-z0-9_./:=,@ -]*$", join(" ", concat(keys(var.workers.labels), values(var.workers.labels), var.workers.flags)))),
    ])
    error_message = "Workers need a type, an https:// package_url, its SHA-256 in lower-case hex, and a token_parameter, labels and flags without quotes or other special characters."
  }
  validation {
    condition = var.workers == null ? true : (var.workers.guests_url == null && var.workers.guests_sha256 == null) || alltrue([
      can(regex("^https://[^'[:space:]]+$", var.workers.guests_url)),
      can(regex("^[0-9a-f]{64}$", var.workers.guests_sha256)),
    ])
    error_message = "The guest files need an https:// guests_url, and its SHA-256 in lower-case hex as guests_sha256."
  }
}
