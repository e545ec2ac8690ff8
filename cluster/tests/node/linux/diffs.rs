//! Diffs, merges and adoptions between the Linux guests of one node.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use serde_json::{Value, json};

use super::disks::only_child;
use super::{BASE, PYTHON, eval, exec, in_time, node_with, provide, sh};
use crate::cluster::stage::Cluster;
use crate::stored::Stored;
use crate::support::Node;

/// Returns each change as `CHANGE PATH`.
pub(super) fn changes(answer: &Value) -> Vec<String> {
    let text = |change: &Value| format!("{} {}", change["change"].as_str().unwrap(), change["path"].as_str().unwrap());
    answer["changes"].as_array().unwrap().iter().map(text).collect()
}

pub(super) fn branch(node: &Node, machine: &str) -> String {
    only_child(&node.json(&["branch", machine]))
}

const REPOSITORY: &str = "mkdir -p /src/old/deep /src/moved && cd /src && seq 20 >text && echo a >old/deep/a && echo m >moved/m && \
                          echo s >script && printf 'b\\0' >binary && echo same >same && echo 1 >one && ln one two";

#[test]
fn real_diffs_show_what_a_branch_has_changed() {
    let node = node_with(BASE);
    let parent = only_child(&node.json(&["fork", BASE.name]));
    assert_eq!(changes(&node.json(&["diff", &parent])), [""; 0], "identity files do not count");
    sh(&node, &parent, REPOSITORY);
    let forked = node.json(&["branch", &parent]);
    let child = only_child(&forked);
    node.json(&["image", "rm", forked["image"]["id"].as_str().unwrap()]);
    sh(&node, &parent, "echo later >/src/later");
    let work = "cd /src; sed -i s/^3$/three/ text; rm -r old; mv moved new; chmod 700 script; echo same >same; echo x >/tmp/x; \
                ln -s text \"$(printf 'odd\\n\\377')\"; printf 'c\\0' >binary";
    sh(&node, &child, work);
    let expected = [
        "changed /src/binary",
        "removed /src/moved",
        "removed /src/moved/m",
        "added /src/new",
        "added /src/new/m",
        "added /src/odd\n\\xff",
        "removed /src/old",
        "removed /src/old/deep",
        "removed /src/old/deep/a",
        "changed /src/script",
        "changed /src/text",
        "added /tmp/x",
    ];
    assert_eq!(changes(&node.json(&["diff", &child])), expected);
    let said = node.cli(&["diff", &child, "--patch", "--path", "/src/text", "--path", "/src/script"]);
    let of_script = "diff --git a/src/script b/src/script\nold mode 100644\nnew mode 100755\n";
    let of_text =
        "diff --git a/src/text b/src/text\n--- a/src/text\n+++ b/src/text\n@@ -1,6 +1,6 @@\n 1\n 2\n-3\n+three\n 4\n 5\n 6\n";
    assert_eq!(said.out, [of_script, of_text].concat());
    assert!(said.code == Some(5) && said.err.starts_with("incomplete  /src/script  (a patch holds only"), "{said:?}");
    assert_eq!(changes(&node.json(&["diff", &parent, &child, "--path", "/src/later"])), ["removed /src/later"]);
    assert_eq!(changes(&node.json(&["diff", BASE.name, &child, "--exclude", "/src/*"])), ["added /src", "added /tmp/x"]);

    // A write through one name changes the other too.
    let sibling = branch(&node, &parent);
    sh(&node, &sibling, "echo 2 >/src/one");
    assert_eq!(changes(&node.json(&["diff", &sibling])), ["changed /src/one", "changed /src/two"]);
    sh(&node, &sibling, "mkdir /stage; ln /src/same /stage/f; echo other >/stage/f; rm -r /stage");
    assert_eq!(changes(&node.json(&["diff", &sibling, "--path", "/src/same"])), ["changed /src/same"]);
    patch_is_applied_by_git(&node, &sibling);
    let said = node.cli(&["merge", &sibling, "--into", &parent, "--path", "/scr"]);
    assert_eq!((said.out.as_str(), said.err.as_str()), ("nothing to merge in /scr\n", "left out  /scr  (no such path)\n"));
    node.json(&["snapshot", &sibling, "saved"]);
    assert_eq!(changes(&node.json(&["diff", BASE.name, "saved", "--path", "/src/two"])), ["added /src/two"]);

    sh(&node, &child, "mkdir /scratch && mount -t tmpfs none /scratch && ln -s src /alias");
    let left_out = node.json(&["diff", &child, "--exclude", "*.o", "--exclude", "/scratch"])["left_out"].take();
    assert_eq!(left_out, json!({ "*.o": "excluded", "/scratch": "excluded" }));
    for arguments in [&["diff", &child][..], &["merge", &child, "--into", &parent, "--dry-run"]] {
        let said = node.cli(arguments);
        assert!(said.code == Some(5) && said.err.starts_with("incomplete  /scratch "), "{said:?}");
    }

    sh(&node, &child, "ln -s /alias/../src/new /src/app && ln -s loop /loop && ln -s scratch /mounted");
    assert_eq!(changes(&node.json(&["diff", &child, "--path", "/alias/text"])), ["changed /src/text"]);
    let narrowed = node.json(&["diff", &child, "--path", "/alias", "--exclude", "/alias/[a-n]*", "--exclude", "alias/[o-s]*"]);
    assert_eq!(changes(&narrowed), ["added /alias", "changed /src/text"]);
    let merged = node.json(&["merge", &child, "--into", &parent, "--path", "/alias/app"]);
    assert_eq!(sh(&node, &parent, "test -L /src/app && cat /src/new/m"), "m", "{merged}");

    for (arguments, code) in [
        (&["diff", "nothing"][..], "UNKNOWN_MACHINE"),
        (&["diff", &child, "--path", "/loop"], "REFUSED"),
        (&["diff", &child, "--path", "/mounted"], "REFUSED"),
        (&["merge", &child, "--into", &parent, "--path", "/scratch/a"], "REFUSED"),
        (&["diff", BASE.name], "BAD_REQUEST"),
        (&["diff", &child, "--path", "src"], "BAD_REQUEST"),
        (&["diff", &child, "--exclude", "[a"], "GUEST"),
        (&["merge", &child, "--into", &child], "REFUSED"),
        (&["merge", "saved", "--into", &child], "NO_ANCESTOR"),
        (&["checkpoint", &child], "NO_CLUSTER"),
    ] {
        assert_eq!(node.cli(&[arguments, &["--output", "json"]].concat()).error_code(), code, "{arguments:?}");
    }
    assert!(!node.cli(&["logs", &child]).out.contains("diffs will be slow"));
    assert_eq!(node.json(&["ls", "--all"])["machines"].as_array().unwrap().len(), 3, "no temporary machine is left");
}

/// `machine` is a branch of one that has [`REPOSITORY`].
fn patch_is_applied_by_git(node: &Node, machine: &str) {
    let work = "cd /src; printf 'c\\0' >binary; chmod +x script; mkdir new; cd new; \
                printf 'caf\\351' >latin; : >empty; ln -s latin link";
    sh(node, machine, work);
    let said = node.cli(&["diff", machine, "--patch", "--path", "/src/binary", "--path", "/src/script", "--path", "/src/new"]);
    assert_eq!(said.code, Some(0), "{said:?}");

    let checkout = tempfile::tempdir().unwrap();
    let at = |name: &str| checkout.path().join(name);
    for (name, content) in [("binary", "b\0"), ("script", "s\n"), ("patch", said.out.as_str())] {
        std::fs::write(at(name), content).unwrap();
    }
    let applied = Command::new("git").args(["apply", "-p2", "patch"]).current_dir(checkout.path()).output().unwrap();
    assert!(applied.status.success(), "{applied:?}");

    for (name, content) in [("binary", &b"c\0"[..]), ("new/link", &b"caf\xe9"[..]), ("new/empty", &b""[..])] {
        assert_eq!(std::fs::read(at(name)).unwrap(), content, "{name}");
    }
    assert!(at("new/link").is_symlink() && at("script").metadata().unwrap().mode() & 0o100 != 0);
}

/// Opens files and writes `old` to them. Each function in `writers` then writes `new`, in a way that causes no event.
const HOLDERS: &str = r"
import ctypes, mmap, os, struct
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
mappings = []

def create(path, flags=os.O_RDWR):
    fd = os.open(path, flags | os.O_CREAT)
    os.write(fd, b'old')
    return fd

def mapped(path, finish):
    fd = create(path)
    at = ctypes.c_void_p(libc.mmap(None, 3, 3, mmap.MAP_SHARED, fd, 0))
    os.close(fd)
    mappings.append(at)
    ctypes.memmove(at, b'old', 3)
    return lambda: (ctypes.memmove(at, b'new', 3), finish(at))

def asynchronous(fd):
    context = ctypes.c_ulong()
    data = ctypes.create_string_buffer(b'new')
    block = ctypes.create_string_buffer(struct.pack('QIIHhIQQ24x', 0, 0, 0, 1, 0, fd, ctypes.addressof(data), 3))
    assert libc.syscall(206, 1, ctypes.byref(context)) == 0
    assert libc.syscall(209, context, 1, ctypes.byref(ctypes.pointer(block))) == 1
    assert libc.syscall(207, context) == 0

def remapped(fd):
    with mmap.mmap(fd, 0) as view:
        view[:3] = b'new'

opened = create('/held/open')
write_only = create('/held/asynchronous', os.O_WRONLY)
writers = [
    lambda: remapped(opened),
    lambda: asynchronous(write_only),
    mapped('/held/protected', lambda at: libc.mprotect(at, 3, 1)),
    mapped('/bound/aliased', lambda at: None),
    *(mapped(f'{directory}/closed', lambda at: libc.munmap(at, 3)) for directory in ['/held', '/volume', '/dev/shm']),
]
";

#[test]
fn real_writes_to_mapped_and_open_files_are_merged() {
    let cluster = Cluster::for_linux("held-files", 1, 1);
    let node = cluster.node(0);
    provide(node, PYTHON);
    node.json(&["volume", "create", "data", "--size", "16MiB"]);

    let parent = only_child(&node.json(&["fork", PYTHON.name]));
    sh(node, &parent, "mount -o remount,rw / && mkdir /held /bound && mount --bind /held /bound");
    node.json(&["volume", "attach", &parent, "data:/volume:cow"]);
    eval(node, &parent, HOLDERS);
    // The diff moves the creation of the files to the journal, before the branch.
    assert_eq!(changes(&node.json(&["diff", &parent, "--path", "/held/open"])), ["added /held/open"]);

    let child = branch(node, &parent);
    eval(node, &child, "for write in writers: write()");
    let scope = ["--path", "/held", "--path", "/volume", "--path", "/dev/shm"];

    // Now neither side holds these files, and their times are equal.
    eval(node, &parent, "for at in mappings[-3:]: libc.munmap(at, 3)");
    let found = changes(&node.json(&[&["diff", &parent, &child][..], &scope[..]].concat()));
    assert_eq!(found.len(), 7, "{found:?}");

    node.json(&[&["merge", &child, "--into", &parent][..], &scope[..]].concat());
    assert_eq!(sh(node, &parent, "cat /held/* /volume/closed /dev/shm/closed"), "new".repeat(7));
}

#[test]
fn real_merges_are_complete_or_change_nothing() {
    let node = node_with(BASE);
    let parent = only_child(&node.json(&["fork", BASE.name]));
    sh(&node, &parent, &format!("{REPOSITORY}; while :; do sleep 0.1; date +%N%s >/dev/tick; done >/dev/null 2>&1 &"));
    let [winner, rival, large] = [(); 3].map(|()| branch(&node, &parent));
    sh(&node, &parent, "sed -i s/^1$/parent/ /src/text");
    let work = "cd /src; sed -i s/^20$/winner/ text; rm -r old; mkdir -m 750 d; head -c 3000000 /dev/urandom >d/f; chown 7:8 d/f; \
                chmod 4711 d/f; ln d/f d/g; ln -s ../text d/l; mkfifo d/p; rm script; mkdir script; echo x >script/x";
    sh(&node, &winner, work);
    sh(&node, &winner, "for d in /tmp /var/tmp /run /dev/shm; do echo $d >$d/f; done; echo 192.0.2.9 db >>/etc/hosts");
    let own_line = sh(&node, &parent, "grep farfork /etc/hosts");
    sh(&node, &rival, "cd /src; sed -i -e s/^20$/rival/ -e s/^10$/ten/ text; echo new >of-rival");
    let state = |machine: &str| {
        sh(&node, machine, "cd /src; find . | sort | xargs stat -c '%N %F %a %u:%g %h'; md5sum d/f; sed -n '1p;10p;$p' text")
    };

    assert_eq!(node.json(&["merge", &winner, "--into", &parent, "--dry-run"])["is_applied"], false);
    sh(&node, &parent, "test -d /src/old");
    assert_eq!(node.json(&["merge", &winner, "--into", &parent])["is_applied"], true);
    let elsewhere = sh(&node, &parent, "cat /tmp/f /var/tmp/f /run/f /dev/shm/f; tail -n 2 /etc/hosts");
    assert_eq!(elsewhere, format!("/tmp\n/var/tmp\n/run\n/dev/shm\n192.0.2.9 db\n{own_line}"));
    let merged = state(&parent);
    assert_eq!(merged, state(&winner).replace("\n1\n", "\nparent\n"));
    let again = node.cli(&["merge", &winner, "--into", &parent]);
    assert!(again.out.starts_with("nothing to merge") && again.err.is_empty(), "{again:?}");

    let said = node.cli(&["merge", &rival, "--into", &parent]);
    assert!(said.code == Some(6) && said.out.starts_with("conflict  /src/text ") && said.err.is_empty(), "{said:?}");
    assert_eq!(state(&parent), merged);

    sh(&node, &parent, "cat /dev/zero >/full; truncate -s -1000000 /full || true");
    sh(&node, &large, "echo first >/src/a; head -c 5000000 /dev/urandom >/src/z");
    let said = node.cli(&["merge", &large, "--into", &parent]);
    assert!(said.code == Some(4) && said.err.contains("No space left"), "{said:?}");
    assert!(said.err.contains(&format!("machine {parent}: its file system at / is full")), "{said:?}");
    in_time("the staged files are gone", || exec(&node, &parent, "rm -f /full; test -e /.farfork-merge").code == Some(1));
    assert_eq!(state(&parent), merged);

    node.json(&["merge", &rival, "--into", &parent, "--theirs"]);
    assert_eq!(sh(&node, &parent, "sed -n '1p;10p;$p' /src/text; cat /src/of-rival"), "parent\nten\nrival\nnew");
    let many = [(); 4].map(|()| branch(&node, &parent));
    many.iter().for_each(|child| drop(sh(&node, child, "mkdir /all; touch /all/$(hostname)")));
    let merges = many.each_ref().map(|child| node.command(&["merge", child, "--into", &parent]).spawn().unwrap());
    assert_eq!(merges.map(|mut merge| merge.wait().unwrap().success()), [true; 4], "concurrent merges take turns");
    assert_eq!(sh(&node, &parent, "ls /all | wc -l"), "4");
    for machine in [&parent, &rival] {
        sh(&node, machine, "rm /dev/tick; until test -e /dev/tick; do sleep 0.1; done");
    }
}

/// Merges, and returns the changes. There must be no conflict or warning.
fn merge(node: &Node, source: &str, target: &str, flags: &[&str]) -> Vec<String> {
    let answer = node.json(&[&["merge", source, "--into", target][..], flags].concat());
    assert!(answer["is_applied"] == true && answer["warning"].is_null(), "{answer}");
    changes(&answer)
}

#[test]
fn real_merges_do_not_bring_back_what_was_undone() {
    let node = node_with(BASE);
    let parent = only_child(&node.json(&["fork", BASE.name]));
    sh(&node, &parent, "mkdir /src /doc && cd /src && seq 9 >text && echo old >old");
    let [worker, other] = [(); 2].map(|()| branch(&node, &parent));
    sh(&node, &parent, "cd /src; echo new >new; rm old; sed -i s/1/one/ text");
    assert_eq!(merge(&node, &parent, &worker, &[]), ["added /src/new", "removed /src/old", "changed /src/text"]);
    sh(&node, &parent, "cd /src; rm new; echo old >old; seq 9 >text");
    sh(&node, &worker, "touch /src/work");
    assert_eq!(merge(&node, &worker, &parent, &[]), ["added /src/work"]);

    // A narrow merge moves the ancestor of its paths only.
    sh(&node, &worker, "touch /src/draft /doc/page");
    assert_eq!(merge(&node, &worker, &parent, &["--path", "/src"]), ["added /src/draft"]);
    sh(&node, &parent, "rm /src/draft");
    assert_eq!(merge(&node, &worker, &parent, &[]), ["added /doc/page"]);

    // Both sides get a third machine's change, which gives them two best ancestors.
    sh(&node, &other, "touch /doc/other");
    for target in [&parent, &worker] {
        assert_eq!(merge(&node, &other, target, &[]), ["added /doc/other"]);
    }
    sh(&node, &parent, "rm /doc/other /doc/page");
    assert_eq!(merge(&node, &worker, &parent, &[]), [""; 0]);
    assert_eq!(node.machines().len(), 3, "no temporary machine is left");
}

#[test]
fn real_removed_template_and_merged_states_are_kept_only_for_their_machines() {
    let node = node_with(BASE);
    let stored = Stored::of(node.path());
    let [source, target] = [(); 2].map(|()| only_child(&node.json(&["fork", BASE.name])));
    sh(&node, &source, "touch /new");
    node.json(&["template", "rm", BASE.name]);
    node.json(&["store", "gc"]);
    assert_eq!(node.json(&["template", "ls"])["templates"], json!([]));
    assert_eq!(node.json(&["log", &source])["events"][0].get("message"), None);
    assert_eq!(changes(&node.json(&["diff", &source])), ["added /new"]);
    assert_eq!(merge(&node, &source, &target, &[]), ["added /new"]);

    let names_after_gc = || (node.json(&["store", "gc"]), stored.names().len()).1;
    assert_eq!(names_after_gc(), 2);
    node.json(&["kill", &target]);
    assert_eq!(names_after_gc(), 1, "only the target refers to the merged state");
    // The machines die with their node.
    let node = Node::start_in(node.crash(), &[&super::cpu()]);
    node.json(&["store", "gc"]);
    assert_eq!((stored.names().len(), stored.bytes()), (0, 0));
}

#[test]
fn real_cow_volumes_are_merged_and_other_volumes_are_named() {
    let cluster = Cluster::for_linux("cow-merges", 2, 1);
    let node = cluster.node(0);
    provide(node, BASE);
    node.json(&["volume", "create", "repo", "--size", "64MiB"]);
    let fork = ["fork", BASE.name, "--on", "node-0", "--volume", "repo:/repo:cow", "--volume", "repo:/data:ro"];
    let parent = only_child(&node.json(&fork));
    sh(node, &parent, "cd /repo; seq 9 >text; touch old");
    let since_fork = node.json(&["diff", &parent]);
    assert_eq!(changes(&since_fork), ["added /repo/old", "added /repo/text"]);
    assert_eq!(since_fork["left_out"], json!({ "/data": "volume" }));

    let child = only_child(&node.json(&["branch", &parent, "--on", "node-1"]));
    sh(node, &parent, "sed -i s/1/one/ /repo/text");
    sh(node, &child, "cd /repo; sed -i s/9/nine/ text; rm old; mkdir d; echo new >d/new; touch /outside");
    let expected = ["added /outside", "added /repo/d", "added /repo/d/new", "removed /repo/old", "changed /repo/text"];
    assert_eq!(merge(node, &child, &parent, &[]), expected);
    assert_eq!(sh(node, &parent, "sed -n '1p;$p' /repo/text; cat /repo/d/new"), "one\nnine\nnew");
    let refused = node.cli(&["merge", &child, "--into", &parent, "--path", "/data"]);
    assert!(refused.code != Some(0) && refused.err.contains("in the volume at /data"), "{refused:?}");

    // The new ancestor outlasts a pause and a move.
    sh(node, &parent, "rm -r /repo/d");
    node.json(&["pause", &parent]);
    node.json(&["resume", &parent]);
    node.json(&["move", &child, "--on", "node-0"]);
    assert_eq!(merge(node, &parent, &child, &["--path", "/repo/d"]), ["removed /repo/d", "removed /repo/d/new"]);

    // A branch has a copy of its parent's writable volume.
    node.json(&["volume", "create", "home", "--size", "16MiB"]);
    let writer = only_child(&node.json(&["fork", BASE.name, "--on", "node-0", "--volume", "home:/work"]));
    let copy = branch(node, &writer);
    for content in ["first", "second"] {
        sh(node, &copy, &format!("echo {content} >/work/f"));
        assert_eq!(merge(node, &copy, &writer, &[]).len(), 1);
        assert_eq!(sh(node, &writer, "cat /work/f"), content);
    }
}

#[test]
fn real_adopted_child_has_the_id_labels_and_ports_of_its_parent() {
    let node = node_with(BASE);
    let forked = node.json(&["fork", BASE.name, "--label", "role=main", "--publish", "0:80", "--lifetime", "1h"]);
    let (parent, address) =
        (only_child(&forked), forked["children"][0]["published"][0]["address"].as_str().unwrap().to_owned());
    let hostname = sh(&node, &parent, "echo parent >/tmp/index.html; httpd -h /tmp; hostname");
    let child = branch(&node, &parent);
    sh(&node, &child, "echo child >/tmp/index.html; echo work >/work");
    let adopted = node.json(&["adopt", &child, "--as", &parent])["machine"].take();
    assert!(adopted["labels"]["role"] == "main" && adopted["ends_unix_ms"].is_u64(), "{adopted}");
    assert_eq!((node.machines(), sh(&node, &parent, "hostname")), (vec![parent.clone()], hostname));
    let (mut stream, mut page) = (TcpStream::connect(address).unwrap(), String::new());
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    stream.read_to_string(&mut page).unwrap();
    assert!(page.ends_with("child\n"), "{page}");
    assert_eq!(changes(&node.json(&["diff", &parent])), ["changed /tmp/index.html", "added /work"]);

    let log = node.json(&["log", &parent]);
    let replaced = log["events"].as_array().unwrap().last().unwrap()["message"].as_str().unwrap();
    assert_eq!(sh(&node, &only_child(&node.json(&["fork", replaced])), "cat /tmp/index.html"), "parent");

    // The worker still has the child's ID.
    exec(&node, &parent, "poweroff -f");
    in_time("the exit is noticed under the new ID", || node.json(&["show", &parent])["machine"]["state"] == "ended");
}
