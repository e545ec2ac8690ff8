terraform {
  required_version = ">= 1.9"
  required_providers {
    aws = {
      source  = "hashicorp/aws"
      version = ">= 6.33" # the first version with nested_virtualization
    }
  }
}

locals {
  # Instance types with /dev/kvm: bare metal always, and some others if nested virtualization is enabled.
  metal  = data.aws_ec2_instance_types.with_kvm["bare-metal"].instance_types
  nested = data.aws_ec2_instance_types.with_kvm["processor-info.supported-features"].instance_types

  bucket_region = coalesce(var.store_bucket_region, data.aws_subnet.main.region)
}

data "aws_ec2_instance_types" "with_kvm" {
  for_each = {
    "bare-metal"                        = "true"
    "processor-info.supported-features" = "nested-virtualization"
  }

  filter {
    name   = each.key
    values = [each.value]
  }
  filter {
    name   = "processor-info.supported-architecture"
    values = ["x86_64"]
  }
}

data "aws_ami" "debian" {
  count       = var.ami == null ? 1 : 0
  most_recent = true
  owners      = ["136693071363"] # Debian's own account

  filter {
    name   = "name"
    values = ["debian-13-amd64-*"]
  }
}

data "aws_subnet" "main" {
  id = var.subnet_id
}

resource "aws_placement_group" "voters" {
  name     = "${var.name}-voters"
  strategy = "spread"
}

resource "aws_instance" "host" {
  for_each = var.hosts

  ami                         = var.ami == null ? data.aws_ami.debian[0].id : var.ami
  instance_type               = each.value.type
  key_name                    = var.key_name
  iam_instance_profile        = var.instance_profile
  subnet_id                   = coalesce(each.value.subnet_id, var.subnet_id)
  associate_public_ip_address = var.public
  vpc_security_group_ids      = [aws_security_group.nodes.id]
  # Only voters: a spread placement group holds seven instances per zone, which is also the maximum number of voters.
  placement_group = each.value.votes ? aws_placement_group.voters.name : null
  tags            = { Name = "${var.name}-${each.key}" }

  metadata_options {
    http_tokens                 = "required"
    http_put_response_hop_limit = 1 # guests are a hop further away
  }

  root_block_device {
    encrypted   = true
    volume_type = "gp3"
    volume_size = var.disk_gib
  }

  dynamic "cpu_options" {
    for_each = contains(local.metal, each.value.type) ? [] : [1] # bare metal rejects CPU options
    content {
      nested_virtualization = "enabled"
    }
  }

  lifecycle {
    # Do not replace a host because of a newer Debian image, a stopped host without a public address, or a changed vote.
    ignore_changes = [ami, associate_public_ip_address, placement_group]

    precondition {
      condition     = contains(concat(local.metal, local.nested), each.value.type)
      error_message = "${each.value.type} does not support KVM in this region: use an x86-64 *.metal type, or one with nested virtualization such as m8i.4xlarge."
    }
  }
}

module "cluster" {
  source = "../cluster"

  hosts = {
    for name, host in var.hosts : name => {
      address      = var.public ? aws_instance.host[name].public_ip : aws_instance.host[name].private_ip
      node_address = var.public ? aws_instance.host[name].private_ip : null
      user         = var.user
      votes        = host.votes
      labels       = host.labels
    }
  }
  store_bucket        = var.store_bucket
  store_bucket_region = local.bucket_region
  store_limit         = var.store_limit
  wait                = var.wait
  private_key_file    = var.private_key_file
}
