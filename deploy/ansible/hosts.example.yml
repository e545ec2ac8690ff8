# Copy this file to hosts.yml. See roles/farfork/defaults/main.yml for the other variables.
farfork:
  vars:
    ansible_user: root
  hosts:
    # Use three or five voters: the cluster works while a majority of them is up. Further hosts need no vote.
    node-1: {ansible_host: 192.0.2.1, farfork_votes: true}
    node-2: {ansible_host: 192.0.2.2, farfork_votes: true}
    node-3: {ansible_host: 192.0.2.3, farfork_votes: true}
