# Prints the facts that the playbooks check before changing a host, as JSON. CONTROLLER is the Unix time on the Ansible controller.
data=/var/lib/farfork
free=$(df --output=avail --block-size=M /usr /var/cache /var/lib $data 2>/dev/null | tr -dc '0-9\n' | sed '/^$/d' | sort -n | head -1)
if command -v apt-get >/dev/null; then
    packages=deb
    version=$(dpkg-query --show --showformat '${db:Status-Status} ${Version}' farfork 2>/dev/null | sed -n 's/^installed //p')
else
    packages=rpm
    version=$(rpm --query --queryformat '%{VERSION}' farfork 2>/dev/null) || version=
fi
own=$(ls /etc/systemd/system/farfork.service /usr/local/bin/farfork 2>/dev/null | tr '\n' ' ')
sealed=false
[ ! -e $data/ca.sealed ] || sealed=true # only voters have the encrypted CA key
admits=false
[ ! -s /etc/farfork/ca-passphrase ] || admits=true # with the passphrase, the node can admit new nodes
runs=false
! systemctl --quiet is-active farfork || runs=true
printf '{"machine": "%s", "ahead": %s, "free": %s, "packages": "%s", "version": "%s", "own": "%s", "votes": %s, "admits": %s, "runs": %s, "cluster": "%s", "place": %s}\n' \
    "$(uname -m)" "$(($(date +%s) - CONTROLLER))" "$free" "$packages" "$version" "$own" $sealed $admits $runs \
    "$(sha256sum $data/ca.pem 2>/dev/null | cut -c1-64)" "$(cat $data/cluster.json 2>/dev/null || echo '{}')"
