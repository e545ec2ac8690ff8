//! Contents and install scripts of the packages.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::PROGRAM;

fn deploy(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/package").join(file)
}

fn run(command: &mut Command) -> String {
    let said =
        command.output().unwrap_or_else(|error| panic!("{command:?}: {error} (make setup installs the packaging tools)"));
    assert!(said.status.success(), "{command:?}: {said:?}");
    String::from_utf8(said.stdout).unwrap()
}

/// Reads all files in a directory, keyed by name.
fn files(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap()).filter(|entry| entry.path().is_file());
    entries.map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap())).collect()
}

#[test]
fn packages_are_reproducible_and_complete() {
    let directory = tempfile::tempdir().unwrap();
    let guests = directory.path().join("guests");
    fs::create_dir(&guests).unwrap();
    for part in
        ["vmlinux", "initrd", "base.ext4", "python-tests.ext4", "sandbox.tar", "code-interpreter.tar", "test-debian.tar"]
    {
        fs::write(guests.join(part), part).unwrap();
    }
    let build = |out: &str| {
        let out = directory.path().join(out);
        let mut build = Command::new(deploy("build.sh"));
        build.arg(PROGRAM).args([&guests, &out, &Path::new(PROGRAM).with_file_name("farfork-chaos")]);
        // In place of the benchmarks, a program that prints its arguments.
        build.arg("/bin/echo");
        build.env("SOURCE_DATE_EPOCH", "1700000000").env("ZSTD_CLEVEL", "1");
        run(&mut build);
        out
    };
    let (first, second) = (build("first"), build("second"));
    let (made, again) = (files(&first), files(&second));
    assert_eq!(made.keys().collect::<Vec<_>>(), again.keys().collect::<Vec<_>>());
    for (name, bytes) in &made {
        assert!(*bytes == again[name], "{name} differs between builds");
    }
    let version = format!("{}~20231114.221320", env!("CARGO_PKG_VERSION"));
    let named = |name: String| {
        assert!(made.contains_key(&name), "no {name}");
        first.join(name)
    };
    let deb = named(format!("farfork_{version}_amd64.deb"));
    let rpm = named(format!("farfork-{version}.x86_64.rpm"));
    named(format!("farfork-{version}-x86_64.tar.zst"));

    let root = directory.path().join("root");
    run(Command::new("dpkg-deb").arg("--extract").args([&deb, &root]));
    let listed = run(Command::new("rpm").args(["--query", "--list", "--package"]).arg(rpm));
    let expected = [
        "/usr/bin/farfork",
        "/usr/lib/systemd/system/farfork.service",
        "/usr/lib/sysctl.d/05-farfork.conf",
        "/etc/default/farfork",
        "/usr/share/man/man1/farfork.1.gz",
        "/usr/share/man/man1/farfork-node.1.gz",
        "/usr/share/bash-completion/completions/farfork",
        "/usr/share/doc/farfork/xterm.js.copyright",
        "/usr/share/farfork/alerts.yml",
        "/usr/share/farfork/grafana.json",
        "/usr/share/farfork/farfork.nft",
    ];
    for file in expected {
        assert!(root.join(&file[1..]).is_file() && listed.lines().any(|line| line == file), "{file}");
    }
    check_help(&root, &listed);
    let own = run(Command::new(root.join("usr/bin/farfork")).arg("--version"));
    assert!(own.contains(env!("CARGO_PKG_VERSION")), "{own}");
    // The version that `make package` builds into the program matches the package's version.
    let told = run(Command::new(deploy("build.sh")).arg("version").env("SOURCE_DATE_EPOCH", "1700000000"));
    assert_eq!(told.trim(), version.replace('~', "+"));
    // An administrator's changes to the settings survive an upgrade.
    assert_eq!(
        run(Command::new("dpkg-deb").args(["--info".as_ref(), deb.as_os_str(), "conffiles".as_ref()])).trim(),
        "/etc/default/farfork"
    );

    // The chaos packages are separate from the packages that the playbooks install on each host.
    let of_chaos = files(&first.join("chaos"));
    assert!(of_chaos.len() == 3 && of_chaos == files(&second.join("chaos")), "{:?}", of_chaos.keys());
    assert!(!made.keys().any(|name| name.contains("chaos")) && !root.join("usr/bin/farfork-chaos").exists());
    run(Command::new("dpkg-deb")
        .arg("--extract")
        .args([&first.join(format!("chaos/farfork-chaos_{version}_amd64.deb")), &root]));
    assert!(run(Command::new(root.join("usr/bin/farfork-chaos")).arg("faults")).contains("kill-all"));

    let mut targets = Command::new(root.join("usr/bin/farfork"));
    targets.args(["bench", "--targets", "--quick", "--report", "a b.html"]).env("FARFORK_GUESTS", "/guests");
    let without = targets.output().unwrap();
    assert!(
        !without.status.success() && String::from_utf8_lossy(&without.stderr).contains("install the package farfork-bench")
    );
    run(Command::new("dpkg-deb")
        .arg("--extract")
        .args([&first.join(format!("bench/farfork-bench_{version}_amd64.deb")), &root]));
    let passed =
        format!("targets --cpu auto --farfork {}/usr/bin/farfork --guests /guests --quick --report a b.html", root.display());
    assert_eq!(run(&mut targets).trim(), passed);

    let of_guests = run(Command::new("dpkg-deb").arg("--contents").arg(named(format!("farfork-guests_{version}_amd64.deb"))));
    assert!(of_guests.contains("/usr/lib/farfork/guest/initrd") && !of_guests.contains("tests"), "{of_guests}");
    assert!(!of_guests.contains(".tar"), "{of_guests}");
    check_sandboxes(&first, &second, &version);
}

/// Checks the packages of the sandbox images in two builds.
fn check_sandboxes(first: &Path, second: &Path, version: &str) {
    let made = files(&first.join("sandboxes"));
    assert!(made.len() == 3 && made == files(&second.join("sandboxes")), "{:?}", made.keys());
    let (deb, root) = (first.join(format!("sandboxes/farfork-sandboxes_{version}_amd64.deb")), tempfile::tempdir().unwrap());
    run(Command::new("dpkg-deb").arg("--extract").arg(deb).arg(root.path()));
    let images = ["sandbox.tar", "code-interpreter.tar"].map(|name| (name.to_owned(), name.as_bytes().to_vec()));
    assert_eq!(files(&root.path().join("usr/lib/farfork/guest")), BTreeMap::from(images));
}

#[test]
fn release_needs_the_tag_of_the_version_that_all_packages_have() {
    let version = env!("CARGO_PKG_VERSION");
    assert_eq!(run(Command::new(deploy("release.sh")).args(["version", &format!("v{version}")])).trim(), version);
    let other = Command::new(deploy("release.sh")).args(["version", "v0.0.0"]).output().unwrap();
    assert!(!other.status.success() && String::from_utf8_lossy(&other.stderr).contains("does not match"), "{other:?}");
}

/// Checks that each subcommand has a man page, and that shell completions are installed and work.
fn check_help(root: &Path, of_rpm: &str) {
    let pages = tempfile::tempdir().unwrap();
    run(Command::new(PROGRAM).arg("man").arg(pages.path()));
    let names = files(pages.path()).into_keys().map(|name| format!("{name}.gz")).collect::<Vec<_>>();
    assert!(names.len() > 60, "{names:?}");
    assert_eq!(files(&root.join("usr/share/man/man1")).into_keys().collect::<Vec<_>>(), names);
    let page =
        run(Command::new("gzip").args(["--decompress", "--stdout"]).arg(root.join("usr/share/man/man1/farfork-fork.1.gz")));
    assert!(page.contains(".SH SYNOPSIS") && page.contains("\\-\\-guest"), "{page}");
    let fish = "/usr/share/fish/vendor_completions.d/farfork.fish";
    for (of_deb, path) in
        [(fish, fish), ("/usr/share/zsh/vendor-completions/_farfork", "/usr/share/zsh/site-functions/_farfork")]
    {
        assert!(root.join(&of_deb[1..]).is_file() && of_rpm.lines().any(|line| line == path), "{path}");
    }
    let complete = "source usr/share/bash-completion/completions/farfork
        PATH=$PWD/usr/bin:$PATH COMP_WORDS=(farfork templ) COMP_CWORD=1 COMP_TYPE=9
        _clap_complete_farfork farfork templ farfork
        echo ${COMPREPLY[@]}";
    assert_eq!(run(Command::new("bash").args(["-c", complete]).current_dir(root)), "template\n");
}

#[test]
fn package_does_not_start_or_stop_a_node() {
    let script = fs::read_to_string(deploy("postinst")).unwrap();
    let calls = script.lines().filter_map(|line| line.trim().trim_start_matches("if ").strip_prefix("systemctl "));
    assert_eq!(calls.collect::<Vec<_>>(), ["daemon-reload", "--quiet is-active farfork; then"]);
}

#[test]
fn systemd_unit_is_valid() {
    let directory = tempfile::tempdir().unwrap();
    let unit = fs::read_to_string(deploy("farfork.service")).unwrap().replace("/usr/bin/farfork", PROGRAM);
    let path = directory.path().join("farfork.service");
    fs::write(&path, unit).unwrap();
    match Command::new("systemd-analyze").args(["verify", "--man=no"]).arg(path).output() {
        Ok(said) => assert!(said.status.success() && said.stderr.is_empty(), "{}", String::from_utf8_lossy(&said.stderr)),
        Err(error) => println!("SKIPPED: no systemd-analyze: {error}"),
    }
}

#[test]
fn image_is_reproducible_and_buildah_unpacks_it() {
    let directory = tempfile::tempdir().unwrap();
    let script = r#"
        mkdir tree && truncate --size 1M tree/sparse && tar --create --sparse --zstd --directory tree --file layer.tar.zst .
        "$0" pack one.tar localhost/farfork:1 layer.tar.zst && sleep 1 && "$0" pack two.tar localhost/farfork:1 layer.tar.zst
        cmp one.tar two.tar
        buildah --root "$PWD/root" --runroot "$PWD/run" --storage-driver vfs pull --quiet oci-archive:one.tar
        find root -name sparse -size 1024k -o -name start -perm 755"#;
    let found = run(Command::new("sh").args(["-ec", script]).arg(deploy("../image/build.sh")).current_dir(directory.path()));
    assert!(found.contains("/sparse\n") && found.contains("/usr/lib/farfork/start\n"), "{found}");
}
