#!/bin/sh
# Tests the modules without a cloud, using a stub with the AWS provider's schema. Exits with 77 if a required tool is missing.
# usage: deploy/terraform/test.sh
#        deploy/terraform/test.sh apply HOSTS KEY
#   HOSTS  a JSON file with existing hosts, in the cluster module's format; examples/existing is applied to them
#   KEY    the private ssh key for those hosts
# `apply` prints the inventory to stdout, and everything else to stderr.
set -eu

skip() {
    echo "SKIPPED: $*"
    exit 77
}

here=$(cd "$(dirname "$0")" && pwd)
case $#-${1:-} in
0-) ;;
3-apply)
    hosts=$(realpath "$2")
    key=$(realpath "$3")
    exec 3>&1 >&2
    ;;
*)
    sed -n 's/^# usage: /usage: /p; s/^#  *\(deploy.* apply\)/       \1/p' "$0" >&2
    exit 2
    ;;
esac
PATH=$PATH:${XDG_CACHE_HOME:-$HOME/.cache}/farfork/terraform-cli/bin
command -v terraform >/dev/null || skip "terraform is not installed: make setup-deploy installs it"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 1' HUP INT TERM
cp -R "$here" "$work/terraform"
cd "$work/terraform"

# Load providers only from a local directory, and keep the stub out of the user's plugin cache.
unset TF_PLUGIN_CACHE_DIR TF_DATA_DIR TF_WORKSPACE TF_CLI_ARGS
export TF_CLI_CONFIG_FILE="$work/terraform.rc" TF_IN_AUTOMATION=1 CHECKPOINT_DISABLE=1
cat >"$TF_CLI_CONFIG_FILE" <<END
provider_installation {
  filesystem_mirror {
    path = "$work/mirror"
  }
}
END
mkdir "$work/mirror"

run() { # run DIRECTORY COMMAND...: shows the output only on failure
    directory=$1
    shift
    echo "$directory: terraform $*"
    terraform -chdir="$directory" "$@" -no-color >"$work/log" 2>&1 || {
        cat "$work/log" >&2
        exit 1
    }
}

if [ $# -eq 3 ]; then
    example=examples/existing
    ln -s "$hosts" "$example/hosts.json"
    cat >"$example/override.tf" <<END
module "cluster" {
  hosts            = jsondecode(file("hosts.json"))
  wait             = "1m"
  private_key_file = "$key"
}
END
    run $example init
    run $example apply -auto-approve
    run $example plan -detailed-exitcode # fails if a second run would change anything
    if grep -qF -e 'PRIVATE KEY' -e "$(sed -n 2p "$key")" $example/terraform.tfstate; then
        echo "the private key is in the state" >&2
        exit 1
    fi
    terraform -chdir=$example output -raw inventory >&3
    exit
fi

python=${XDG_CACHE_HOME:-$HOME/.cache}/farfork/terraform/bin/python
if ! "$python" -c 'import tf.runner' 2>/dev/null; then
    { python3 -m venv --clear "${python%/bin/python}" && "$python" -m pip install --quiet --retries 1 tf==1.2.0; } >"$work/log" 2>&1 ||
        skip "no Python package tf: $(tail -n 1 "$work/log")"
fi
address=registry.terraform.io/hashicorp/aws version=6.62.0
plugin=$work/mirror/$address/$version/$(terraform version | sed -n 's/^on //p')/terraform-provider-aws_v$version
mkdir -p "${plugin%/*}"
cat >"$plugin" <<END
#!/bin/sh
exec "$python" "$work/terraform/test/provider.py" "$work/terraform/test/aws.json" $address
END
chmod +x "$plugin"

run . fmt -check -diff -recursive
for module in cluster aws examples/existing examples/aws; do
    run $module init
    run $module validate
done
run cluster test
run aws test
./test/worker.sh

# Check that validation can fail: an argument that the provider lacks must be rejected.
sed -i 's/nested_virtualization = /nested_virtualisation = /' aws/main.tf
if terraform -chdir=aws validate -no-color >"$work/log" 2>&1 || ! grep -q 'Unsupported argument' "$work/log"; then
    echo "aws: an argument that does not exist was not refused:" >&2
    cat "$work/log" >&2
    exit 1
fi
echo "terraform: ok"
