mock_provider "aws" {
  override_data {
    target = data.aws_ec2_instance_types.with_kvm["bare-metal"]
    values = { instance_types = ["m7i.metal-24xl"] }
  }
  override_data {
    target = data.aws_ec2_instance_types.with_kvm["processor-info.supported-features"]
    values = { instance_types = ["m8i.4xlarge"] }
  }
  override_data {
    target = data.aws_ami.debian
    values = { id = "ami-old" }
  }
  override_data {
    target = data.aws_subnet.main
    values = { region = "eu-central-1" }
  }
  override_resource {
    target = aws_instance.host["node-1"]
    values = { public_ip = "192.0.2.1", private_ip = "10.0.0.1" }
  }
  override_resource {
    target = aws_instance.host["node-2"]
    values = { public_ip = "192.0.2.2", private_ip = "10.0.0.2" }
  }
}

variables {
  subnet_id = "subnet-1"
  key_name  = "ann"
  ssh_cidrs = ["198.51.100.7/32"]
  api_cidrs = ["198.51.100.0/24", "2001:db8::/32"]
  hosts = {
    node-1 = { type = "m7i.metal-24xl", votes = true }
    node-2 = { type = "m8i.4xlarge", subnet_id = "subnet-2", labels = { zone = "b" } }
  }
}

run "hosts" {
  assert {
    condition     = length(aws_instance.host["node-1"].cpu_options) == 0
    error_message = "bare metal instances must have no CPU options"
  }
  assert {
    condition     = aws_instance.host["node-2"].cpu_options[0].nested_virtualization == "enabled"
    error_message = "without nested virtualization there is no /dev/kvm"
  }
  assert {
    condition     = [for name in ["node-1", "node-2"] : aws_instance.host[name].subnet_id] == ["subnet-1", "subnet-2"]
    error_message = "hosts are in the wrong subnets"
  }
  assert {
    condition     = aws_instance.host["node-1"].placement_group == "farfork-voters" && aws_instance.host["node-2"].placement_group != "farfork-voters"
    error_message = "only voters should be in the placement group"
  }
  assert {
    condition = yamldecode(output.inventory).farfork.hosts == {
      node-1 = {
        ansible_host                = "192.0.2.1"
        ansible_user                = "admin"
        ansible_become              = true
        farfork_store_bucket_region = "eu-central-1"
        farfork_address             = "10.0.0.1"
        farfork_votes               = true
      }
      node-2 = {
        ansible_host                = "192.0.2.2"
        ansible_user                = "admin"
        ansible_become              = true
        farfork_store_bucket_region = "eu-central-1"
        farfork_address             = "10.0.0.2"
        farfork_labels              = { zone = "b" }
      }
    }
    error_message = output.inventory
  }
}

run "ingress_rules" {
  assert {
    condition = toset([for name, rule in aws_vpc_security_group_ingress_rule.from :
      "${rule.ip_protocol} ${rule.from_port}-${rule.to_port} ${strcontains(name, ":") ? rule.cidr_ipv6 : rule.cidr_ipv4}"
    ]) == toset(["tcp 22-22 198.51.100.7/32", "tcp 7118-7118 198.51.100.0/24", "tcp 7118-7118 2001:db8::/32"])
    error_message = "the ingress rules do not match ssh_cidrs and api_cidrs"
  }
  assert {
    condition     = aws_vpc_security_group_ingress_rule.between_nodes.ip_protocol == "udp"
    error_message = "the rule between nodes must allow UDP"
  }
  assert {
    condition     = aws_vpc_security_group_ingress_rule.between_nodes.referenced_security_group_id == aws_security_group.nodes.id
    error_message = "the rule between nodes must allow only their own security group"
  }
}

run "nothing_replaces_hosts" {
  variables {
    hosts = {
      node-1 = { type = "m7i.metal-24xl" }
      node-2 = { type = "m8i.4xlarge", subnet_id = "subnet-2", votes = true }
    }
  }
  override_data {
    target = data.aws_ami.debian
    values = { id = "ami-new" }
  }
  assert {
    condition     = aws_instance.host["node-1"].ami == "ami-old" && aws_instance.host["node-1"].placement_group == "farfork-voters"
    error_message = "an attribute that replaces the host has changed"
  }
}

run "private" {
  variables {
    public = false
    name   = "private"
  }
  state_key = "private"
  assert {
    condition     = yamldecode(output.inventory).farfork.hosts["node-1"].ansible_host == "10.0.0.1"
    error_message = output.inventory
  }
}

run "refuses_a_type_without_kvm" {
  command = plan
  variables {
    hosts = { node-1 = { type = "m6i.4xlarge", votes = true } }
  }
  expect_failures = [aws_instance.host["node-1"]]
}

run "refuses_a_cidr_with_host_bits" {
  command = plan
  variables {
    ssh_cidrs = ["198.51.100.7/24"]
  }
  expect_failures = [var.ssh_cidrs]
}

run "workers" {
  variables {
    store_bucket_region = "eu-west-1"
    instance_profile    = "farfork"
    workers = {
      types           = ["m8i.4xlarge"]
      max             = 20
      spot            = true
      package_url     = "https://example.test/farfork.deb"
      package_sha256  = "0000000000000000000000000000000000000000000000000000000000000000"
      guests_url      = "https://example.test/guests.deb"
      guests_sha256   = "1111111111111111111111111111111111111111111111111111111111111111"
      token_parameter = "/farfork/token"
      labels          = { pool = "spot" }
    }
  }
  assert {
    condition     = aws_autoscaling_group.workers["farfork"].mixed_instances_policy[0].instances_distribution[0].on_demand_percentage_above_base_capacity == 0
    error_message = "the workers should be spot instances"
  }
  assert {
    condition     = strcontains(base64decode(aws_launch_template.workers["farfork"].user_data), "--preserve-timeout 90s --node-label pool=spot")
    error_message = "the workers lack their flags"
  }
  assert {
    condition     = strcontains(base64decode(aws_launch_template.workers["farfork"].user_data), "https://example.test/guests.deb")
    error_message = "the workers lack the guest files"
  }
  assert {
    condition = alltrue([
      strcontains(base64decode(aws_launch_template.workers["farfork"].user_data), "AWS_REGION=eu-west-1"),
      yamldecode(output.inventory).farfork.hosts["node-1"].farfork_store_bucket_region == "eu-west-1",
    ])
    error_message = "hosts and workers must both get the bucket's region"
  }
}

run "workers_of_two_kinds" {
  command = plan
  variables {
    instance_profile = "farfork"
    workers = {
      types           = ["m8i.4xlarge", "m7i.metal-24xl"]
      max             = 20
      spot            = true
      package_url     = "https://example.test/farfork.deb"
      package_sha256  = "0000000000000000000000000000000000000000000000000000000000000000"
      guests_url      = "https://example.test/guests.deb"
      guests_sha256   = "1111111111111111111111111111111111111111111111111111111111111111"
      token_parameter = "/farfork/token"
      labels          = { pool = "spot" }
    }
  }
  expect_failures = [aws_launch_template.workers]
}

run "warns_of_workers_without_guest_files" {
  command = plan
  variables {
    instance_profile = "farfork"
    workers = {
      types           = ["m8i.4xlarge"]
      max             = 20
      package_url     = "https://example.test/farfork.deb"
      package_sha256  = "0000000000000000000000000000000000000000000000000000000000000000"
      token_parameter = "/farfork/token"
    }
  }
  expect_failures = [check.workers_have_guest_files]
}

run "refuses_guest_files_without_a_checksum" {
  command = plan
  variables {
    instance_profile = "farfork"
    workers = {
      types           = ["m8i.4xlarge"]
      max             = 20
      package_url     = "https://example.test/farfork.deb"
      package_sha256  = "0000000000000000000000000000000000000000000000000000000000000000"
      guests_url      = "https://example.test/guests.deb"
      token_parameter = "/farfork/token"
    }
  }
  expect_failures = [var.workers]
}
