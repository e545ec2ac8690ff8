# Three instances with nested virtualization in one subnet. Never applied; only validated against the provider's schema.
provider "aws" {
  region = "eu-central-1"
}

module "farfork" {
  source    = "../../aws"
  subnet_id = "subnet-0123456789abcdef0"
  key_name  = "ann"
  ssh_cidrs = ["198.51.100.7/32"]
  api_cidrs = ["198.51.100.0/24"]
  wait      = "20m"

  hosts = { for name in ["node-1", "node-2", "node-3"] : name => { type = "m8i.4xlarge", votes = true } }
}

output "inventory" {
  value = module.farfork.inventory
}
