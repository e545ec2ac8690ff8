//! The clusters that `farfork up` gives to a new user, with and without root.

use std::collections::BTreeMap;
use std::time::Duration;

use seccompiler::{BpfProgram, SeccompAction, SeccompFilter, TargetArch};

use super::session::Session;
use super::{COMMAND_TIMEOUT, Page, root, shape};

const SOCKET: &str = "export FARFORK_SOCKET=$HOME/.local/state/farfork-local/node-1/farfork.sock";

pub(super) fn is_possible() -> bool {
    Session::is_possible() || {
        println!("SKIPPED: sessions take root, and namespaces");
        false
    }
}

#[test]
fn demo_runs_on_three_nodes_for_an_ordinary_user() {
    if !is_possible() {
        return;
    }
    let mut session = Session::start_unprivileged(Duration::from_secs(600));
    let script = std::fs::read_to_string(root().join("deploy/demo.sh")).unwrap();
    session.output("test $(id -u) -ne 0 && mkdir -p deploy target/quick && ln -s $(command -v farfork) target/quick");
    session.output(&format!("cat >deploy/demo.sh <<'END OF SCRIPT'\n{script}END OF SCRIPT"));
    let printed = session.output("sh deploy/demo.sh");
    assert!(printed.contains("as computed directly"), "{printed}");
    let results = "jq -sc 'map(.run) | [(map(.node) | unique | length), any(.from == \"remote\")]'";
    assert_eq!(session.output(&format!("{results} target/demo/results.jsonl")), "[3,true]", "{printed}");
    assert_eq!(session.output("cat target/demo/nodes/node-*/log | grep -c 'userfaultfd is unavailable' || true"), "0");

    session.output("PATH=/usr/bin:/bin");
    let printed: Vec<String> = commands_after("README.md", "make demo").iter().map(|line| session.output(line)).collect();
    assert_eq!(printed.last().unwrap(), "hello");

    session.output("PATH=/usr/bin:/bin");
    for command in commands_after("docs/getting-started.md", "make demo") {
        session.output(&command);
    }
    assert_eq!(session.output("farfork context ls --output json"), "[]");
}

/// Returns the other lines of the block of a page that begins with the command `first`.
pub(super) fn commands_after(page: &str, first: &str) -> Vec<String> {
    let scripts = Page::read(root(), page).scripts;
    let (_, script) = scripts.iter().find(|(_, script)| script.starts_with(first)).expect("the page has such a block");
    script.lines().skip(1).map(str::to_owned).collect()
}

#[test]
fn getting_started_works_for_an_ordinary_user() {
    if !is_possible() {
        return;
    }
    let mut session = Session::start_unprivileged(COMMAND_TIMEOUT);
    let home = session.output("echo $HOME/.local/state");
    for step in Page::read(root(), "docs/getting-started.md").steps {
        let printed = session.output(&step.command.replace("/var/lib", &home)).replace(&home, "/var/lib");
        // These print the node's address and the state of the host, which differ from root's.
        let differs = ["farfork up", "farfork doctor"].iter().any(|command| step.command.starts_with(command));
        assert!(differs || shape::agree(&step.expected, &printed), "{}:\n{printed}", step.command);
    }
}

#[test]
fn nodes_without_userfaultfd_fetch_an_image_before_they_fork_it() {
    if !is_possible() {
        return;
    }
    // Like the default filter of Docker, this refuses the system call. The session hides the device.
    const USERFAULTFD: i64 = 323;
    let refuse = SeccompAction::Errno(rustix::io::Errno::PERM.raw_os_error().unsigned_abs());
    let filter = SeccompFilter::new(BTreeMap::from([(USERFAULTFD, vec![])]), SeccompAction::Allow, refuse, TargetArch::x86_64);
    seccompiler::apply_filter(&BpfProgram::try_from(filter.unwrap()).unwrap()).unwrap();
    let mut session = Session::start_unprivileged(COMMAND_TIMEOUT);
    session.output("test ! -c /dev/userfaultfd && test ! -w /dev/userfaultfd");
    session.output(&format!("farfork up --nodes 2 -- --template-copies 1 && {SOCKET} && farfork template build base"));
    assert!(session.output("farfork doctor || true").contains("loaded whole"));
    session.output("child() { farfork \"$@\" --output json | jq -er '.children[0].id'; }");
    session.output("first=$(child fork base --on node-2) && farfork exec $first -- sh -c 'echo kept | tee /file >/tmp/memory'");
    let branched = "second=$(child branch $first --on node-1) && farfork exec $second -- cat /file /tmp/memory";
    assert_eq!(session.output(branched), "kept\nkept");
    assert_eq!(
        session.output("farfork move $second --on node-2 >/dev/null && farfork exec $second -- cat /tmp/memory"),
        "kept"
    );
    assert_eq!(session.output("grep -c 'userfaultfd is unavailable' $(dirname $FARFORK_SOCKET)/log"), "1");
}

#[test]
fn root_reaches_published_ports_and_guests_have_a_network_on_every_node() {
    if !is_possible() {
        return;
    }
    let mut session = Session::start(COMMAND_TIMEOUT);
    // These are the defaults of many systems.
    session.output("echo 2 >/proc/sys/net/ipv4/conf/all/rp_filter; echo 0 >/proc/sys/net/ipv4/ip_forward");
    session.output("farfork up --nodes 2 && export FARFORK_SOCKET=/var/lib/farfork-local/node-1/farfork.sock");
    super::provide(
        &mut session,
        "web --network --warm 'echo hello > /index.html; httpd -p 80 -h /' --ready 'wget -qO- localhost'",
    )
    .unwrap();
    for node in 1..=2 {
        let fork = format!("farfork fork web --on node-{node} --publish 808{node}:80 --network --allow example.com");
        let address = session.output(&format!("{fork} --output json | jq -r '.children[0].address'"));
        assert_eq!(session.output(&format!("curl -sS 127.0.0.1:808{node} {address}")), "hello\nhello");
    }
    // The nodes still reach each other only through their namespaces.
    session.output("ip -netns $(ip netns | grep -o '^farfork-.*-node-2') link set eth0 down");
    session.output("until ! farfork node ls >/dev/null 2>&1; do sleep 0.2; done");
    session.output("kill -9 $(jq '.nodes[1].process.pid' /var/lib/farfork-local/up.json)");
    session.output("farfork down --purge");
    assert_eq!(session.output("ip netns; nft list tables; cat /proc/sys/net/ipv4/ip_forward"), "0");
}
