//! Kernels that were not built for farfork.

use std::os::unix::fs::symlink;

use super::{exec, guests, node, sh};

/// Debian's kernel is the fallback when farfork's is not built, as after `make demo`. It is compressed, finds its devices
/// through ACPI, and has its drivers in modules.
#[test]
fn distribution_kernel_runs_templates_and_children() {
    let node = node(&[]);
    let directory = tempfile::tempdir().unwrap();
    for part in ["debian-vmlinuz", "debian-modules", "initrd", "base.ext4"] {
        symlink(guests().join(part), directory.path().join(part)).unwrap();
    }
    let built = node.command(&["template", "build", "debian"]).env("FARFORK_GUESTS", directory.path()).output().unwrap();
    assert!(built.status.success(), "{built:?}");
    let forked = node.json(&["fork", "debian", "-n", "2"]);
    for child in crate::support::ids(&forked["children"]) {
        assert!(sh(&node, &child, "uname -r").contains("-cloud-amd64"));
        // overlayfs is a module in this kernel.
        sh(&node, &child, "mkdir /a /b /c /all && mount -t overlay overlay -o lowerdir=/a,upperdir=/b,workdir=/c /all");
        assert_eq!(exec(&node, &child, "echo x > /all/file && test -s /b/file").code, Some(0));
    }
}
