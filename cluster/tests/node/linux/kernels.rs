//! farfork's kernel, and kernels that were not built for farfork.

use std::os::unix::fs::symlink;

use super::{PYTHON, eval, exec, fork, guests, kernel, node, node_with, sh};

/// The kernel for PVM treats a jump to its entry point as a system call. Any other kernel sends SIGSEGV.
#[test]
fn jump_to_the_entry_of_system_calls_gives_no_io_privilege() {
    let symbols = std::process::Command::new("nm").arg(kernel()).output().unwrap().stdout;
    let symbols = String::from_utf8(symbols).unwrap();
    let entry = symbols.lines().find_map(|line| line.strip_suffix(" T entry_SYSCALL_64")).unwrap();
    let node = node_with(PYTHON);
    let child = fork(&node, PYTHON, 1).remove(0);
    // mov eax, 39; mov r11d, 0x3202; lea rcx, [rip + 12]; mov rdx, ENTRY; jmp rdx; pushf; pop rax; ret
    let program = format!(
        "import ctypes, mmap, os
code = mmap.mmap(-1, 4096, prot=7)
code.write(bytes.fromhex('b827000000 41bb02320000 488d0d0c000000 48ba') + (0x{entry}).to_bytes(8, 'little') + bytes.fromhex('ffe2 9c 58 c3'))
jump = ctypes.CFUNCTYPE(ctypes.c_long)(ctypes.addressof(ctypes.c_char.from_buffer(code)))
pid = os.fork() or os._exit(jump() >> 12 & 3)
print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))"
    );
    let is_for_pvm = sh(&node, &child, "zcat /proc/config.gz | grep -E 'CONFIG_(JUMP_LABEL|CPU_MITIGATIONS)=y' | wc -l") != "2";
    assert_eq!(eval(&node, &child, &program), if is_for_pvm { "0" } else { "-11" });
}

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
