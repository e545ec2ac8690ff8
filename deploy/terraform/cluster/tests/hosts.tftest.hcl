variables {
  three = {
    node-1 = { address = "192.0.2.1", votes = true }
    node-2 = { address = "192.0.2.2", votes = true }
    node-3 = { address = "192.0.2.3", votes = true }
  }
}

run "inventory" {
  variables {
    hosts = merge(var.three, {
      node-4 = { address = "gate.example", port = 2204, user = "admin", node_address = "2001:db8::4", labels = { rack = "b" } }
      node-5 = { address = "gate.example", port = 2205, node_address = "2001:db8::5" }
    })
  }

  assert {
    condition = yamldecode(output.inventory) == { farfork = { hosts = {
      node-1 = { ansible_host = "192.0.2.1", ansible_user = "root", farfork_votes = true }
      node-2 = { ansible_host = "192.0.2.2", ansible_user = "root", farfork_votes = true }
      node-3 = { ansible_host = "192.0.2.3", ansible_user = "root", farfork_votes = true }
      node-4 = {
        ansible_host    = "gate.example"
        ansible_port    = 2204
        ansible_user    = "admin"
        ansible_become  = true
        farfork_address = "2001:db8::4"
        farfork_labels  = { rack = "b" }
      }
      node-5 = { ansible_host = "gate.example", ansible_port = 2205, ansible_user = "root", farfork_address = "2001:db8::5" }
    } } }
    error_message = output.inventory
  }
}

run "store" {
  variables {
    hosts        = var.three
    store_bucket = "s3://images/farfork"
    store_limit  = "80GiB"
  }

  assert {
    condition = alltrue([for host in yamldecode(output.inventory).farfork.hosts :
      host.farfork_store_bucket == "s3://images/farfork" && host.farfork_store_limit == "80GiB"
    ])
    error_message = output.inventory
  }
}

# Each case differs from a valid input in one way.

run "refuses_an_even_number_of_voters" {
  command = plan
  variables {
    hosts = merge(var.three, { node-4 = { address = "192.0.2.4", votes = true } })
  }
  expect_failures = [var.hosts]
}

run "refuses_no_voters" {
  command = plan
  variables {
    hosts = { node-1 = { address = "192.0.2.1" } }
  }
  expect_failures = [var.hosts]
}

run "refuses_a_duplicate_address" {
  command = plan
  variables {
    hosts = merge(var.three, { node-4 = { address = "192.0.2.3" } })
  }
  expect_failures = [var.hosts]
}

run "refuses_a_duplicate_node_address" {
  command = plan
  variables {
    hosts = merge(var.three, { node-4 = { address = "192.0.2.4", node_address = "192.0.2.3" } })
  }
  expect_failures = [var.hosts]
}

run "refuses_an_invalid_address" {
  command = plan
  variables {
    hosts = merge(var.three, { node-4 = { address = "192.0.2.400" } })
  }
  expect_failures = [var.hosts]
}

run "refuses_a_user_in_the_address" {
  command = plan
  variables {
    hosts = merge(var.three, { node-4 = { address = "admin@192.0.2.4" } })
  }
  expect_failures = [var.hosts]
}

run "refuses_an_invalid_port" {
  command = plan
  variables {
    hosts = merge(var.three, { node-4 = { address = "192.0.2.4", port = 65536 } })
  }
  expect_failures = [var.hosts]
}

run "refuses_a_name_with_capitals" {
  command = plan
  variables {
    hosts = merge(var.three, { Node-4 = { address = "192.0.2.4" } })
  }
  expect_failures = [var.hosts]
}

run "refuses_a_name_with_two_dots" {
  command = plan
  variables {
    hosts = merge(var.three, { "node..4" = { address = "192.0.2.4" } })
  }
  expect_failures = [var.hosts]
}

run "refuses_a_label_with_a_space" {
  command = plan
  variables {
    hosts = merge(var.three, { node-4 = { address = "192.0.2.4", labels = { rack = "b 1" } } })
  }
  expect_failures = [var.hosts]
}

run "refuses_a_time_without_a_unit" {
  command = plan
  variables {
    hosts = var.three
    wait  = "10"
  }
  expect_failures = [var.wait]
}

run "refuses_a_bucket_without_a_scheme" {
  command = plan
  variables {
    hosts        = var.three
    store_bucket = "images/farfork"
  }
  expect_failures = [var.store_bucket]
}
