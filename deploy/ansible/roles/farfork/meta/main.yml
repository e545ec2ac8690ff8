---
galaxy_info:
  author: farfork
  description: A node of a farfork cluster
  license: Apache-2.0
  min_ansible_version: "2.22"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
    - name: Ubuntu
      versions: [noble]
