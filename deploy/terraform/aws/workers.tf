locals {
  workers = var.workers == null ? {} : { (var.name) = var.workers }
}

check "workers_have_guest_files" {
  assert {
    condition     = alltrue([for workers in local.workers : workers.guests_url != null])
    error_message = "Workers without guest files cannot build templates, which leaves all builds to the hosts: set guests_url and guests_sha256."
  }
}

resource "aws_launch_template" "workers" {
  for_each = local.workers

  name     = "${each.key}-workers"
  image_id = var.ami == null ? data.aws_ami.debian[0].id : var.ami
  key_name = var.key_name
  user_data = base64encode(templatefile("${path.module}/worker.sh.tftpl", {
    packages = merge(
      { farfork = { url = each.value.package_url, sha256 = each.value.package_sha256 } },
      each.value.guests_url == null ? {} : { farfork-guests = { url = each.value.guests_url, sha256 = each.value.guests_sha256 } },
    )
    bucket_region   = local.bucket_region
    token_parameter = each.value.token_parameter
    flags = join(" ", concat(
      [for name, value in each.value.labels : "--node-label ${name}=${value}"],
      var.store_limit == null ? [] : ["--store-limit ${var.store_limit}"],
      var.store_bucket == null ? [] : ["--store-bucket ${var.store_bucket}"],
      each.value.flags,
    ))
  }))

  iam_instance_profile {
    name = var.instance_profile
  }

  network_interfaces {
    associate_public_ip_address = var.public
    security_groups             = [aws_security_group.nodes.id]
  }

  metadata_options {
    http_tokens                 = "required"
    http_put_response_hop_limit = 1 # guests are a hop further away
  }

  block_device_mappings {
    device_name = "/dev/xvda"
    ebs {
      encrypted   = true
      volume_type = "gp3"
      volume_size = var.disk_gib
    }
  }

  dynamic "cpu_options" {
    for_each = contains(local.metal, each.value.types[0]) ? [] : [1] # bare metal rejects CPU options
    content {
      nested_virtualization = "enabled"
    }
  }

  lifecycle {
    precondition {
      condition     = anytrue([for kind in [local.metal, local.nested] : length(setsubtract(each.value.types, kind)) == 0])
      error_message = "The types of the workers must all be x86-64 *.metal types, or all have nested virtualization."
    }
    precondition {
      condition     = var.instance_profile != null
      error_message = "Workers need an instance_profile whose role may read their token_parameter."
    }
  }
}

resource "aws_autoscaling_group" "workers" {
  for_each = local.workers

  name                = "${each.key}-workers"
  min_size            = each.value.min
  max_size            = each.value.max
  vpc_zone_identifier = coalesce(each.value.subnet_ids, [var.subnet_id])

  mixed_instances_policy {
    instances_distribution {
      on_demand_percentage_above_base_capacity = each.value.spot ? 0 : 100
      spot_allocation_strategy                 = "price-capacity-optimized"
    }
    launch_template {
      launch_template_specification {
        launch_template_id = aws_launch_template.workers[each.key].id
        version            = aws_launch_template.workers[each.key].latest_version
      }
      dynamic "override" {
        for_each = each.value.types
        content {
          instance_type = override.value
        }
      }
    }
  }

  # A worker that is scaled in gets as long as one whose spot instance is interrupted.
  initial_lifecycle_hook {
    name                 = "preserve-machines"
    lifecycle_transition = "autoscaling:EC2_INSTANCE_TERMINATING"
    heartbeat_timeout    = 120
    default_result       = "CONTINUE"
  }

  tag {
    key                 = "Name"
    value               = "${each.key}-worker"
    propagate_at_launch = true
  }
}
