#!/bin/sh
# Installs missing dependencies of the build and the tests. Leaves installed ones unchanged.
# usage: deploy/setup.sh build [lint] [test] [integrations] [schemathesis] [python] [web] [sdks] [harbor] [inspect] [swe] [newest-sdks] [package] [image] [helm] [kubernetes] [deploy] [trixie] [workflows] [docs]
set -eu
progress=$(dirname "$0")/progress.sh
nodejs_version=26

need_package() { # need_package COMMAND DEBIAN_PACKAGE...
    command=$1
    shift
    if command -v "$command" >/dev/null 2>&1; then
        return 0
    fi
    install_packages "$command" "$@"
}

install_packages() { # install_packages WHAT DEBIAN_PACKAGE...
    command=$1
    shift
    if ! command -v apt-get >/dev/null 2>&1; then
        echo "error: $command is missing, and this host has no apt-get: install it (Debian packages: $*)" >&2
        exit 1
    fi
    echo "setup: installing $* for $command"
    sudo=
    [ "$(id -u)" -eq 0 ] || sudo=sudo
    # `make test` runs this script beside guest/build.sh, and apt fails if another apt is running.
    flock /etc/apt $sudo apt-get update -qq
    "$progress" "setup: $command" flock /etc/apt \
        $sudo env DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends "$@" >/dev/null
}

cache=${XDG_CACHE_HOME:-$HOME/.cache}/farfork

# A Python virtual environment in the cache. Without it, the tests that need it report a skip.
need_python() { # need_python NAME WHAT_IS_SKIPPED REQUIREMENT...
    made=$cache/$1
    what=$2
    name=$1
    shift 2
    if [ "$(cat "$made/farfork-version" 2>/dev/null)" = "$*" ]; then
        return 0
    fi
    if ! python3 -c 'import ensurepip, venv' >/dev/null 2>&1; then
        install_packages "python3 -m venv" python3-venv
    fi
    echo "setup: installing $* into $made"
    # An interrupted run may have left an incomplete environment.
    rm -rf "$made"
    mkdir -p "$cache"
    if ! { "${interpreter:-python3}" -m venv "$made" && "$made/bin/pip" install --prefer-binary --quiet --disable-pip-version-check "$@"; }; then
        rm -rf "$made"
        echo "setup: $name cannot be installed (is PyPI reachable?): $what will be SKIPPED" >&2
        return 0
    fi
    echo "$*" >"$made/farfork-version"
}

# Like need_python, for tools that need a newer Python than Debian 12 has: Harbor and Inspect need 3.12, and Ansible 3.13.
# Not all of their dependencies support the newest Python.
need_new_python() { # need_new_python NAME WHAT_IS_SKIPPED REQUIREMENT...
    interpreter=$(find_new_python)
    if [ -z "$interpreter" ] && conda_install "$cache/python3.13" python=3.13; then
        interpreter=$(find_new_python)
    fi

    if [ -n "$interpreter" ]; then
        need_python "$@"
    else
        echo "setup: install Python 3.13 or newer, or micromamba to get it with: $2 will be SKIPPED" >&2
    fi
    unset interpreter
}

find_new_python() {
    for python in python3 python3.13 "$(pyenv root 2>/dev/null)"/versions/3.*/bin/python3 "$cache/python3.13/bin/python3"; do
        if "$python" -c 'import sys; sys.exit(sys.version_info < (3, 13))' >/dev/null 2>&1; then
            echo "$python"
            return 0
        fi
    done
}

# The same for packages of npm.
need_node() { # need_node NAME PACKAGE...
    made=$cache/$1
    shift
    if [ "$(cat "$made/farfork-version" 2>/dev/null)" = "$*" ]; then
        return 0
    fi
    echo "setup: installing $* into $made"
    rm -rf "$made"
    mkdir -p "$made"
    npm install --prefix "$made" --loglevel error --no-audit --no-fund --ignore-scripts "$@"
    echo "$*" >"$made/farfork-version"
}

# A Debian root file system for the hosts of deployment tests.
need_host() { # need_host SUITE
    made=$cache/hosts/$1
    packages=systemd-sysv,dbus,libpam-systemd,openssh-server,python3-apt,iproute2,nftables
    if [ "$(cat "$made/etc/farfork-packages" 2>/dev/null)" = "$packages" ]; then
        return 0
    fi
    echo "setup: getting Debian $1 into $made, for hosts to deploy to"
    rm -rf "$made" "$made.new"
    mkdir -p "$cache/hosts"
    if ! "$progress" "setup: Debian $1" mmdebstrap --quiet --variant=minbase --include="$packages" "$1" "$made.new"; then
        rm -rf "$made.new"
        echo "error: Debian $1 cannot be downloaded, and the tests of deployments need it" >&2
        exit 1
    fi
    echo "$packages" >"$made.new/etc/farfork-packages"
    mv "$made.new" "$made"
}

# Installs packages of conda-forge into a directory. Fails if no conda client is installed.
conda_install() { # conda_install DIRECTORY PACKAGE...
    prefix=$1
    shift
    for conda in micromamba mamba conda; do
        command -v "$conda" >/dev/null 2>&1 || continue
        echo "setup: installing $* into $prefix"
        rm -rf "$prefix"
        "$conda" create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$@" >/dev/null && return 0
    done
    return 1
}

is_nodejs_recent() {
    printf 'v%s\n%s\n' "$nodejs_version" "$(node --version 2>/dev/null)" | sort --check=quiet --version-sort && command -v npm >/dev/null 2>&1
}

# Debian's Node.js is too old.
need_nodejs() {
    PATH=$cache/nodejs/bin:$PATH
    is_nodejs_recent && return 0

    if ! conda_install "$cache/nodejs/prefix" "nodejs=$nodejs_version"; then
        echo "error: Node.js $nodejs_version or newer is missing: install it with its npm, or micromamba to get it with" >&2
        exit 1
    fi

    # The prefix also has the programs of dependencies, such as openssl, which must stay off the PATH.
    mkdir -p "$cache/nodejs/bin"
    ln -sf ../prefix/bin/node ../prefix/bin/npm ../prefix/bin/npx "$cache/nodejs/bin"
    hash -r
}

# Debian has no Terraform; conda-forge has.
need_terraform() {
    made=$cache/terraform-cli
    if command -v terraform >/dev/null 2>&1 || [ -x "$made/bin/terraform" ]; then
        return 0
    fi
    conda_install "$made" 'terraform>=1.9' ||
        echo "setup: install Terraform, or micromamba to get it with: tests of its modules will be SKIPPED" >&2
}

# Debian 12 has no current Compose, and its `docker` comes with an engine.
need_docker_clients() {
    made=$cache/docker-cli
    if [ "$(cat "$made/farfork-version" 2>/dev/null)" != "$DOCKER_PROGRAMS" ]; then
        # shellcheck disable=SC2086
        if conda_install "$made" $DOCKER_PROGRAMS; then
            fix_compose_version "$made/bin/docker-compose" "${DOCKER_PROGRAMS##*docker-compose=}"
            echo "$DOCKER_PROGRAMS" >"$made/farfork-version"
        else
            echo "setup: install micromamba to get Docker's clients: tests of farfork docker will be SKIPPED" >&2
        fi
    fi

    # The tests import few of these packages' modules, so Python compiles them on demand.
    # shellcheck disable=SC2086
    need_python docker-python "tests of farfork docker" --no-compile $DOCKER_PYTHON
}

# conda-forge's build of Compose 5 reports the version "dev", which Inspect rejects. A wrapper puts the real one in its place.
fix_compose_version() { # fix_compose_version PROGRAM VERSION
    mv "$1" "$1.real"
    cat >"$1" <<END
#!/bin/sh
case "\$*" in
'compose version'* | version*) '$1.real' "\$@" | sed 's/dev/v$2/' ;;
*) exec '$1.real' "\$@" ;;
esac
END
    chmod +x "$1"
}

# The S3 server of the tests. Debian has none.
need_seaweedfs() {
    made=$cache/seaweedfs
    if "$made/bin/weed" version 2>/dev/null | grep -qw -- "$SEAWEEDFS_VERSION"; then
        return 0
    fi
    conda_install "$made" "seaweedfs=$SEAWEEDFS_VERSION" || command -v weed >/dev/null 2>&1 ||
        echo "setup: install SeaweedFS, or micromamba to get it with: tests of buckets will be SKIPPED" >&2
}

# Debian's packages are only unpacked, because installing them would start services on this host.
need_kubernetes() {
    made=$cache/kubernetes
    packages="containerd runc containernetworking-plugins docker.io"
    need_package openssl openssl
    [ "$(cat "$made/farfork-version" 2>/dev/null)" != "$KUBERNETES $packages" ] || return 0
    # shellcheck disable=SC2086
    conda_install "$made" $KUBERNETES || {
        echo "error: Kubernetes cannot be installed: it needs micromamba and conda-forge" >&2
        exit 1
    }
    mkdir "$made/debian"
    apt-get update -qq
    # shellcheck disable=SC2086
    (cd "$made/debian" && apt-get download -qq $packages && for package in *.deb; do dpkg-deb --extract "$package" . && rm "$package"; done)
    echo "$KUBERNETES $packages" >"$made/farfork-version"
}

need_registry() {
    if command -v docker-registry >/dev/null 2>&1; then
        return 0
    fi
    install_packages docker-registry docker-registry
    # The package starts a registry on all interfaces. The tests run their own, on loopback.
    if [ -d /run/systemd/system ]; then
        $sudo systemctl disable --now docker-registry
    else
        $sudo invoke-rc.d docker-registry stop >/dev/null 2>&1 || true
        $sudo update-rc.d docker-registry disable >/dev/null 2>&1 || true
    fi
}

if ! command -v cargo >/dev/null 2>&1; then
    rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' "$(dirname "$0")/../Cargo.toml")
    echo "error: cargo is missing: install Rust $rust or newer with rustup" >&2
    exit 1
fi

for what in "$@"; do
    case $what in
    build)
        need_package cc gcc libc6-dev
        need_package git git
        # For the bindings of userfaultfd, which are generated when it is built.
        if ! ls /usr/lib/llvm-*/lib/libclang*.so* /usr/lib/*/libclang*.so* 2>/dev/null | grep -qv cpp &&
            [ -z "${LIBCLANG_PATH:-}" ]; then
            install_packages libclang libclang-dev
        fi
        ;;
    lint)
        cargo fmt --version >/dev/null 2>&1 || rustup component add rustfmt
        cargo clippy --version >/dev/null 2>&1 || rustup component add clippy
        ;;
    test)
        if ! cargo nextest --version >/dev/null 2>&1; then
            echo "setup: building cargo-nextest $NEXTEST_VERSION, which takes some minutes once"
            # Optimising it would take longer than it ever runs.
            CARGO_PROFILE_DEV_DEBUG=false "$progress" "setup: cargo-nextest" \
                cargo install --debug --locked --version "$NEXTEST_VERSION" cargo-nextest
        fi
        # Hosts of the tests are network namespaces, if this is root.
        [ "$(id -u)" -ne 0 ] || need_package ip iproute2
        need_package nft nftables
        need_package iptables-nft iptables
        # For the manual's examples.
        need_package curl curl
        need_package jq jq
        need_registry
        # Debian 13 only recommends netavark, without which its buildah cannot even pull.
        need_package buildah buildah netavark
        need_package xz xz-utils
        need_package debugfs e2fsprogs
        need_package ps procps
        need_package openssl openssl
        need_package systemd-analyze systemd
        # The README's example runs with the system's Python, whichever is first on the PATH.
        /usr/bin/python3 -c 'import ensurepip, venv' >/dev/null 2>&1 || install_packages "python3 -m venv" python3-venv
        ;;
    integrations)
        need_seaweedfs
        ;;
    schemathesis)
        need_python schemathesis "the test of the API by its description" "schemathesis==$SCHEMATHESIS_VERSION"
        ;;
    python)
        # mypy checks the client for Python 3.10, where it imports tomli.
        # shellcheck disable=SC2086
        need_python python "checks and tests in Python" $PYTHON_TOOLS flit_core==4.2.0 tomli==2.5.0
        ;;
    web)
        need_nodejs
        # shellcheck disable=SC2086
        need_node node $NODE_TOOLS
        ;;
    sdks)
        need_package chromium-headless-shell chromium-headless-shell
        need_docker_clients
        ;;
    harbor)
        # shellcheck disable=SC2086
        need_new_python harbor "the tests with Harbor" --no-compile $HARBOR
        ;;
    inspect)
        # shellcheck disable=SC2086
        need_new_python inspect "the tests with Inspect" $INSPECT
        ;;
    swe)
        need_python mini-swe "the test with mini-swe-agent" --no-compile "$MINI_SWE"
        # shellcheck disable=SC2086
        need_python swe "the tests with SWE-bench and SWE-ReX" $SWE
        # SWE-ReX's server, for the Python of the guests.
        [ ! -d "$made" ] || [ -d "$made/guest" ] || "$made/bin/pip" install --quiet --disable-pip-version-check --no-compile \
            --target "$made/guest" --python-version 3.11 --only-binary :all: "${SWE%% *}"
        ;;
    newest-sdks)
        # The newest releases that run on this host's Python and Node.js are looked up once a day.
        find "$cache/python-newest/farfork-version" "$cache/node-newest/farfork-version" -mtime +0 -delete 2>/dev/null || true
        need_python python-newest "tests of the newest SDKs" e2b e2b-code-interpreter pytest
        need_node node-newest e2b @e2b/code-interpreter
        ;;
    package)
        need_package strip binutils
        need_package zstd zstd
        need_package rpmbuild rpm
        ;;
    deploy)
        need_new_python ansible "tests of deployments" "ansible-core==$ANSIBLE_VERSION" "ansible-lint==$ANSIBLE_LINT_VERSION"
        need_terraform
        # Hosts are namespaces, which only root makes.
        if [ "$(id -u)" -eq 0 ]; then
            need_package mmdebstrap mmdebstrap
            need_package ssh openssh-client
            need_host bookworm
        fi
        ;;
    trixie)
        [ "$(id -u)" -ne 0 ] || need_host trixie
        ;;
    image)
        need_package mmdebstrap mmdebstrap
        need_package jq jq
        ;;
    helm)
        # Debian has no Helm. If it cannot be installed, `make check-chart` reports that.
        made=$cache/helm
        ls "$made/conda-meta/kubernetes-helm-$HELM_VERSION"-* >/dev/null 2>&1 || conda_install "$made" "kubernetes-helm=$HELM_VERSION" || true
        ;;
    kubernetes)
        need_kubernetes
        ;;
    workflows)
        # Debian has no actionlint. If it cannot be installed, `make check-workflows` reports that.
        made=$cache/actionlint
        if ! "$made/bin/actionlint" --version 2>/dev/null | grep -qF -- "$ACTIONLINT_VERSION"; then
            conda_install "$made" "actionlint=$ACTIONLINT_VERSION" || true
        fi
        ;;
    docs)
        made=$cache/mdbook
        if [ "$("$made/bin/mdbook" --version 2>/dev/null)" != "mdbook v$MDBOOK_VERSION" ]; then
            echo "setup: building mdBook $MDBOOK_VERSION, which takes some minutes once"
            "$progress" "setup: mdBook" cargo install --locked --version "$MDBOOK_VERSION" --root "$made" --no-default-features --features search mdbook
        fi
        ;;
    *)
        echo "usage: deploy/setup.sh build [lint] [test] [integrations] [schemathesis] [python] [web] [sdks] [harbor] [inspect] [swe] [newest-sdks] [package] [image] [helm] [kubernetes] [deploy] [trixie] [workflows] [docs]" >&2
        exit 2
        ;;
    esac
done
