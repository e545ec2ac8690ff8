//! Package managers and other clients in the guests of an ordinary user, whose only network is the router's.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use super::disks::only_child;
use super::world::{PUBLIC, Uplink, World};
use super::{guests, sh, stock_debian};
use crate::support::CliOutput;

/// Writes an apt repository with the package `greeting`.
const DEBIAN_PACKAGE: &str = r#"
mkdir -p tree/DEBIAN tree/usr/bin; chmod 755 tree/DEBIAN
printf 'Package: greeting\nVersion: 1\nArchitecture: all\nMaintainer: nobody\nDescription: a greeting\n' >tree/DEBIAN/control
printf '#!/bin/sh\necho installed\n' >tree/usr/bin/greeting; chmod 755 tree/usr/bin/greeting
dpkg-deb -Zgzip --root-owner-group --build tree greeting.deb
cp tree/DEBIAN/control Packages
printf 'Filename: greeting.deb\nSize: %s\nSHA256: %s\n' $(wc -c <greeting.deb) $(sha256sum <greeting.deb | cut -c-64) >>Packages
printf 'SHA256:\n %s %s Packages\n' $(sha256sum <Packages | cut -c-64) $(wc -c <Packages) >Release
"#;
/// Writes a Python index with the package `greeting`, and a Git repository.
const WHEEL_AND_REPOSITORY: &str = r#"
info=greeting-1.dist-info; wheel=greeting-1-py3-none-any.whl
mkdir -p $info simple/greeting
echo 'print("installed")' >greeting.py
printf 'Metadata-Version: 2.1\nName: greeting\nVersion: 1\n' >$info/METADATA
printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n' >$info/WHEEL
touch $info/RECORD
python3 -m zipfile -c $wheel greeting.py $info
echo "<!DOCTYPE html><a href=\"/$wheel\">$wheel</a>" >simple/greeting/index.html

git init -q work; echo cloned >work/file; git -C work add file
git -C work -c user.name=test -c user.email=test@example.test commit -qm first
git clone -q --bare work greeting.git; git -C greeting.git update-server-info
"#;
/// Writes an npm registry with the package `greeting`, and an archive of the host's npm, which the guest lacks.
const NPM_PACKAGE: &str = r#"
mkdir package registry
echo '{"name":"greeting","version":"1.0.0"}' >package/package.json
echo 'console.log("installed")' >package/index.js
tar -czf greeting.tgz package
echo '{"name":"greeting","dist-tags":{"latest":"1.0.0"},"versions":{"1.0.0":
    {"name":"greeting","version":"1.0.0","dist":{"tarball":"http://packages.test/greeting.tgz"}}}}' >registry/greeting

PATH=${XDG_CACHE_HOME:-$HOME/.cache}/farfork/nodejs/bin:$PATH
tar -chf npm.tar -C "$(dirname "$(readlink -f "$(command -v npm)")")/.." .
"#;

/// The cluster of `farfork up`, which is stopped on drop.
struct Local<'a> {
    world: &'a World,
    program: PathBuf,
}

impl Local<'_> {
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.world.cluster.program(0, self.program.to_str().unwrap());
        command.args(arguments).current_dir(self.world.home.path().join("context"));
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        command
    }

    fn run(&self, arguments: &[&str]) -> CliOutput {
        let output = CliOutput::of(self.command(arguments).output().unwrap());
        assert_eq!(output.code, Some(0), "{arguments:?}: {output:?}");
        output
    }
}

impl Drop for Local<'_> {
    fn drop(&mut self) {
        // This fails if `up` has failed, which the test reports.
        let _ = self.command(&["down", "--purge"]).output();
    }
}

#[test]
fn real_ordinary_user_builds_a_dockerfile_that_installs_a_package() {
    let Some(world) = World::new("build", &[Uplink::UnprivilegedRouter]) else { return };
    publish(&world, DEBIAN_PACKAGE);

    let context = world.home.path().join("context");
    let unpack = format!(
        "mkdir -p {0}/tree; cd {0}; PATH=$PATH:/usr/sbin debugfs -R 'rdump / tree' {1}
        tar -cf busybox.tar --exclude lost+found --exclude farfork -C tree .; rm -r tree",
        context.display(),
        guests().join("base.ext4").display()
    );
    world.on(0, &unpack);
    let dockerfile = format!(
        "FROM scratch\nADD busybox.tar /\n\
        RUN mkdir -p /var/lib/dpkg/info && touch /var/lib/dpkg/status && \
        wget http://{PUBLIC}/greeting.deb && dpkg -i greeting.deb\n"
    );
    fs::write(context.join("Dockerfile"), dockerfile).unwrap();

    let local = Local { world: &world, program: world.unprivileged_program() };
    local.run(&["up", "--nodes", "1", "--cpu", "soft"]);
    local.run(&["build", "--ram", "128MiB", "."]);
    assert_eq!(local.run(&["fork", "context", "--", "greeting"]).out.trim(), "installed");
}

#[test]
fn real_apt_and_curl_work_through_the_router() {
    let Some(mut world) = World::new("apt", &[Uplink::UnprivilegedRouter]) else { return };
    publish(&world, DEBIAN_PACKAGE);
    world.start("");
    let machine = fork(&world, "debian", &["--rootfs", stock_debian().to_str().unwrap(), "--ram", "256MiB"]);

    let install =
        "set -e; rm -rf /etc/apt/sources.list.d/*; echo 'deb [trusted=yes] http://packages.test ./' >/etc/apt/sources.list
        apt-get update >&2; apt-get install -y greeting >&2; greeting";
    assert_eq!(sh(world.node(), &machine, install), "installed");
    assert!(sh(world.node(), &machine, "curl -fsS http://packages.test/Packages").starts_with("Package: greeting"));
}

/// Needs the output of `make sandboxes` and `make setup-web`.
#[test]
fn real_pip_git_and_npm_work_through_the_router() {
    let Some(mut world) = World::new("pip", &[Uplink::UnprivilegedRouter]) else { return };
    publish(&world, WHEEL_AND_REPOSITORY);
    publish(&world, NPM_PACKAGE);
    world.start("");
    let node = world.node();

    let sandbox = guests().join("sandbox.tar").canonicalize().expect("run `make sandboxes` first");
    let machine = fork(&world, "with-pip", &["--rootfs", sandbox.to_str().unwrap(), "--ram", "512MiB", "--disk", "1GiB"]);
    let pip = "pip install --disable-pip-version-check --trusted-host packages.test --index-url http://packages.test/simple \
        --target /tmp/site greeting >&2 && python3 /tmp/site/greeting.py";
    assert_eq!(sh(node, &machine, pip), "installed");
    assert_eq!(
        sh(node, &machine, "git clone -q http://packages.test/greeting.git /tmp/clone && cat /tmp/clone/file"),
        "cloned"
    );

    let machine =
        fork(&world, "with-npm", &["--rootfs", stock_debian().to_str().unwrap(), "--ram", "512MiB", "--disk", "1GiB"]);
    let npm = "set -e; mkdir /npm /app; curl -fsS http://packages.test/npm.tar | tar -xC /npm; cd /app
        node /npm/bin/npm-cli.js install --no-audit --no-update-notifier --registry http://packages.test/registry/ greeting >&2
        node node_modules/greeting";
    assert_eq!(sh(node, &machine, npm), "installed");
}

/// Runs a script in the directory that the internet serves.
fn publish(world: &World, script: &str) {
    world.on(world.internet(), &format!("cd {}\n{script}", world.site.path().display()));
}

fn fork(world: &World, template: &str, arguments: &[&str]) -> String {
    world.provide(template, arguments);
    only_child(&world.node().json(&["fork", template, "--network"]))
}
