//! `farfork exec` and `farfork cp`, as shells and scripts use them.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;

use super::{BASE, PYTHON, exec, fork, in_time, node_with, sh};
use crate::support::{CliOutput, Node, PROGRAM, wait};

const MIB: usize = 1 << 20;

/// Runs a command with `input` on stdin, followed by EOF.
fn run_with_input(node: &Node, arguments: &[&str], input: &[u8]) -> CliOutput {
    let mut child = open(node, arguments);
    child.stdin.take().unwrap().write_all(input).unwrap();
    CliOutput::of(child.wait_with_output().unwrap())
}

/// Spawns a command with all standard streams piped.
fn open(node: &Node, arguments: &[&str]) -> Child {
    let mut command = node.command(arguments);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

const SAM: &str = "
mkdir -p /home/sam
echo sam:x:1000:1001::/home/sam:/bin/sh >> /etc/passwd
printf 'sam:x:1001:\\nstaff:x:50:sam\\nmedia:x:60:jo,sam\\nothers:x:70:jo\\n' >> /etc/group";

#[test]
fn real_exec_sets_up_user_groups_environment_and_streams() {
    let node = node_with(BASE);
    let machine = &fork(&node, BASE, 1)[0];
    sh(&node, machine, SAM);
    let as_user = |user: &str, more: &[&str], command: &str| {
        let said = node.cli(&[&["exec", machine, "--user", user][..], more, &["--", "sh", "-c", command]].concat());
        assert_eq!((said.code, said.err.as_str()), (Some(0), ""), "{user}: {command}: {said:?}");
        said.out.trim_end().replace('\r', "")
    };
    const IDS: &str = "echo $(id -u) $(id -G)";
    assert_eq!(as_user("sam", &[], IDS), "1000 1001 50 60");
    assert_eq!(as_user("1000", &["-t"], IDS), "1000 1001 50 60");
    assert_eq!(as_user("sam:staff", &[], IDS), "1000 50");
    // A UID without a passwd entry gets group 0, which owns the files of images built for arbitrary users.
    assert_eq!(as_user("1234", &[], IDS), "1234 0");
    assert_eq!(as_user("1234:70", &[], IDS), "1234 70");

    const VARIABLES: &str = "echo $USER $LOGNAME $HOME $SHELL";
    assert_eq!(as_user("sam", &[], VARIABLES), "sam sam /home/sam /bin/sh");
    assert_eq!(as_user("sam", &["--env", "USER=jo", "--env", "HOME=/tmp"], VARIABLES), "jo sam /tmp /bin/sh");
    // This user's shell refuses logins, so `SHELL` is not set.
    assert_eq!(as_user("nobody", &[], VARIABLES), "nobody nobody /nonexistent");
    assert_eq!(as_user("1234", &[], VARIABLES), "/");
    assert_eq!(sh(&node, machine, VARIABLES), "/root");

    // Containers often link their log files to stdout and stderr.
    sh(&node, machine, "ln -s /dev/stdout /var/log/access.log; ln -s /dev/stderr /var/log/error.log");
    const LOGS: &str = "echo request >> /var/log/access.log; echo again > /dev/stdout";
    assert_eq!(as_user("sam", &[], LOGS), "request\nagain");
    assert_eq!(as_user("sam", &["-t"], LOGS), "request\nagain");
    let said = node.cli(&["exec", machine, "-u", "sam", "--", "sh", "-c", "echo failure >> /var/log/error.log"]);
    assert_eq!((said.code, said.out.as_str(), said.err.as_str()), (Some(0), "", "failure\n"));
    let said = run_with_input(&node, &["exec", machine, "-i", "-u", "sam", "--", "cat", "/dev/stdin"], b"typed\n");
    assert_eq!((said.code, said.out.as_str()), (Some(0), "typed\n"), "{said:?}");
    let detached = ["exec", machine, "-d", "-u", "sam", "--", "sh", "-c", "echo to the console >> /var/log/access.log"];
    assert_eq!(node.cli(&detached).code, Some(0));
    in_time("the output is on the console", || node.cli(&["logs", machine]).out.contains("to the console"));
}

#[test]
fn real_exec_exits_with_its_program_and_forwards_terminal_eof() {
    let node = node_with(BASE);
    let machine = &fork(&node, BASE, 1)[0];
    // stdin stays open: first a pipe, then an idle terminal.
    for terminal in [false, true] {
        let mut command = if terminal {
            let mut command = Command::new("script");
            command.args([
                "--quiet",
                "--return",
                "--command",
                &format!("{PROGRAM} exec {machine} -i -- sh -c 'exit 7'"),
                "/dev/null",
            ]);
            command.env("FARFORK_SOCKET", &node.socket);
            command
        } else {
            node.command(&["exec", machine, "-i", "--", "sh", "-c", "exit 7"])
        };
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let input = child.stdin.take().unwrap();
        assert_eq!(wait(&mut child).code(), Some(7), "terminal: {terminal}");
        drop(input);
    }
    // Every program that reads the terminal gets EOF, whether or not the last line ends with a newline.
    for input in ["cat; tty; cat\n", "cat; tty; cat"] {
        let said = run_with_input(&node, &["exec", machine, "-it", "--", "sh"], input.as_bytes());
        assert!(said.code == Some(0) && said.out.contains("/dev/pts/"), "{input:?}: {said:?}");
    }
    let said = node.cli(&["exec", machine, "-it", "--", "sh", "-c", "cat; exit 3"]);
    assert_eq!(said.code, Some(3), "{said:?}");
}

#[test]
fn real_logs_outlast_every_end_of_a_machine() {
    let node = node_with(BASE);
    let ends: [&[&str]; 3] = [&["kill", "ID"], &["lifetime", "ID", "1s"], &["exec", "ID", "--", "poweroff", "-f"]];

    for (end, machine) in ends.into_iter().zip(fork(&node, BASE, 3)) {
        sh(&node, &machine, "echo last words >/dev/console");
        in_time("the output is on the console", || node.cli(&["logs", &machine]).out.contains("last words"));

        let arguments: Vec<&str> = end.iter().map(|word| if *word == "ID" { machine.as_str() } else { word }).collect();
        node.cli(&arguments);
        in_time("the machine ends", || !node.machines().contains(&machine));

        let logs = node.cli(&["logs", &machine]);
        assert!(logs.code == Some(0) && logs.out.contains("last words"), "{end:?}: {logs:?}");
    }
}

#[test]
fn real_exec_exits_despite_background_processes() {
    let node = node_with(BASE);
    let machine = &fork(&node, BASE, 1)[0];

    // Output that comes after `exec` has returned is in the logs.
    let ways = [("pipe", &[][..]), ("terminal", &["-t"][..]), ("named", &["--name", "late"][..])];
    for (way, flags) in ways {
        let script = format!("trap '' HUP; (until test -e /tmp/go; do sleep 0.2; done; echo {way}-out; echo {way}-err >&2) &");
        let said = node.cli(&[&["exec", machine], flags, &["--", "sh", "-c", &script]].concat());
        assert_eq!(said.code, Some(0), "{way}: {said:?}");
    }
    sh(&node, machine, "touch /tmp/go");
    in_time("the logs have the late output", || {
        let logs = node.cli(&["logs", machine]).out;
        ways.iter().all(|(way, _)| logs.contains(&format!("{way}-out")) && logs.contains(&format!("{way}-err")))
    });

    // The background loop prints often but little, so neither an idle timeout nor a size limit would make `exec` return.
    const TICKS: &str = "while :; do echo tick; sleep 0.1; done & echo started";
    for terminal in [&[][..], &["-t"]] {
        let mut child = open(&node, &[&["exec", machine], terminal, &["--", "sh", "-c", TICKS]].concat());
        assert_eq!(wait(&mut child).code(), Some(0), "{terminal:?}");
        let mut output = String::new();
        child.stdout.take().unwrap().read_to_string(&mut output).unwrap();
        assert!(output.contains("started") && output.len() < 1000, "{terminal:?}: {output}");
    }
    // `exec` must also return while input trickles in and a background process keeps the output open.
    let mut child = open(&node, &["exec", machine, "-i", "--", "sh", "-c", "sleep 3000 & echo started"]);
    let mut input = child.stdin.take().unwrap();
    let trickle = std::thread::spawn(move || {
        while input.write_all(b"x").is_ok() {
            std::thread::sleep(Duration::from_millis(50));
        }
    });
    assert_eq!(wait(&mut child).code(), Some(0));
    trickle.join().unwrap();
}

#[test]
fn real_cp_handles_growing_files_and_proc_files() {
    let node = node_with(BASE);
    let machine = &fork(&node, BASE, 1)[0];
    let here = tempfile::tempdir().unwrap();
    let to = here.path().to_str().unwrap();
    sh(&node, machine, "mkdir /root/logs; (while :; do echo a line of the log; done >/root/logs/run.log) >/dev/null 2>&1 &");
    in_time("the log has grown", || sh(&node, machine, "stat -c %s /root/logs/run.log").parse::<u64>().unwrap() > 100_000);
    for path in ["/root/logs/run.log", "/root/logs", "/proc/version"] {
        let copied = node.cli(&["cp", &format!("{machine}:{path}"), to]);
        assert_eq!((copied.code, copied.err.as_str()), (Some(0), ""), "{path}");
    }
    for log in ["run.log", "logs/run.log"] {
        let log = fs::read_to_string(here.path().join(log)).unwrap();
        let is_log = log.lines().rev().skip(1).all(|line| line == "a line of the log");
        assert!(log.len() > 100_000 && is_log, "{} bytes", log.len());
    }
    assert_eq!(fs::read_to_string(here.path().join("version")).unwrap().trim_end(), sh(&node, machine, "cat /proc/version"));
}

#[test]
fn real_exec_handles_slow_readers_closed_pipes_and_interrupts() {
    let node = node_with(PYTHON);
    let machine = &fork(&node, PYTHON, 1)[0];
    let slow = |arguments: &[&str]| {
        let child = open(&node, &[&["exec", machine, "--"], arguments].concat());
        std::thread::sleep(Duration::from_secs(3));
        child.wait_with_output().unwrap()
    };
    let last = vm::harness::count(100_000, 1_000_000);
    let output = slow(&["seq", "1", &last.to_string()]);
    let lines = BufReader::new(&output.stdout[..]).lines().map(|line| line.unwrap().parse::<u64>().unwrap());
    assert!(output.status.success() && lines.eq(1..=last), "{} bytes", output.stdout.len());
    // The program exits with its output still in the pipes, which it has enlarged beyond the default capacity.
    let program = "import fcntl, os\n\
                   for fd, byte in (1, b'o'), (2, b'e'):\n    \
                       fcntl.fcntl(fd, 1031, 4 << 20)\n    \
                       assert os.write(fd, byte * (3 << 20)) == 3 << 20\n\
                   os._exit(5)";
    let output = slow(&["python3", "-c", program]);
    assert_eq!((output.status.code(), output.stdout.len(), output.stderr.len()), (Some(5), 3 * MIB, 3 * MIB));
    assert!(output.stdout.iter().all(|byte| *byte == b'o') && output.stderr.iter().all(|byte| *byte == b'e'));

    // The reader closes the pipe early.
    for terminal in [&[][..], &["-t"]] {
        let mut child = open(&node, &[&["exec", machine], terminal, &["--", "yes", "again"]].concat());
        let mut line = String::new();
        BufReader::with_capacity(16, child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line.trim_end(), "again");
        let status = wait(&mut child);
        let mut error = String::new();
        child.stderr.take().unwrap().read_to_string(&mut error).unwrap();
        // Killed by SIGPIPE, or by SIGHUP when there is a terminal.
        let expected = if terminal.is_empty() { 128 + 13 } else { 128 + 1 };
        assert_eq!((status.code(), error.as_str()), (Some(expected), ""), "{terminal:?}");
        assert_eq!(exec(&node, machine, "pidof yes").code, Some(1), "{terminal:?}");
    }
    // If the reader closes the pipe, `exec` exits, but a guest program that survives the failed write keeps running.
    let mut child = open(&node, &["exec", machine, "--", "sh", "-c", "trap '' PIPE; yes | head -c 1000000; sleep 1000"]);
    drop(child.stdout.take());
    assert_eq!(wait(&mut child).code(), Some(128 + 13));
    in_time("the program keeps running", || exec(&node, machine, "pidof sleep").code == Some(0));

    // Signals overtake unread input. If the program ignores SIGINT, several interrupts are needed.
    for (flags, setup, signal, signals) in
        [("-i", "", Signal::INT, 1), ("-it", "stty -echo; ", Signal::HUP, 1), ("-i", "trap '' INT; ", Signal::INT, 3)]
    {
        let mut child = open(&node, &["exec", machine, flags, "--", "sh", "-c", &format!("{setup}echo on; exec sleep 2000")]);
        let (mut input, mut output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        output.read_exact(&mut [0; 3]).unwrap();
        // The program never reads this input. The first part is more than the agent buffers.
        input.write_all(&b"unread.\n".repeat(50_000)).unwrap();
        let feeding = std::thread::spawn(move || input.write_all(&b"unread.\n".repeat(MIB)));
        for _ in 0..signals {
            std::thread::sleep(Duration::from_millis(300));
            rustix::process::kill_process(rustix::process::Pid::from_child(&child), signal).unwrap();
        }
        assert_eq!(wait(&mut child).code(), Some(128 + signal.as_raw()), "{flags} {setup}");
        // Ignore the result of writing the input: the write fails unless the pipes could buffer all of it.
        drop(feeding.join().unwrap());
    }

    // Interrupt while the output is not being read.
    let mut child = open(&node, &["exec", machine, "--", "yes"]);
    std::thread::sleep(Duration::from_secs(2));
    rustix::process::kill_process(rustix::process::Pid::from_child(&child), Signal::INT).unwrap();
    in_time("the program has exited", || exec(&node, machine, "pidof yes").code == Some(1));
    std::io::copy(&mut child.stdout.take().unwrap(), &mut std::io::sink()).unwrap();
    assert_eq!(wait(&mut child).code(), Some(128 + 2));
}

#[test]
fn real_exec_accepts_long_arguments() {
    let node = node_with(BASE);
    let machine = &fork(&node, BASE, 1)[0];
    let script = format!("#{}\necho $0 ${{#LONG}} ${{#1}}", "x".repeat(100_000));
    let (long, other) = (format!("LONG={}", "y".repeat(100_000)), "z".repeat(131_071));
    let said = node.cli(&["exec", machine, "--env", &long, "--", "sh", "-c", &script, "name", &other]);
    assert_eq!((said.code, said.out.as_str()), (Some(0), "name 100000 131071\n"), "{}", said.err);
    // Pass more argument bytes than the guest allows. Raising the stack limit makes the host's `execve` accept that many.
    let much = "ulimit -s 65536 && x=$(head -c 130000 /dev/zero | tr '\\0' x) && \
                exec $0 exec $1 -- true $x $x $x $x $x $x $x $x $x $x $x $x $x $x $x $x $x $x $x $x";
    let mut command = Command::new("sh");
    command.args(["-c", much, PROGRAM, machine]).env("FARFORK_SOCKET", &node.socket);
    let said = CliOutput::of(command.output().unwrap());
    assert!(said.code == Some(125) && said.err.contains("too long") && said.err.contains("128 KiB"), "{said:?}");
}

#[test]
fn real_cp_preserves_holes_in_both_directions() {
    let node = node_with(BASE);
    let machine = &fork(&node, BASE, 1)[0];
    let here = tempfile::tempdir().unwrap();
    // Use a sparse file whose apparent size exceeds the machine's disk and memory together.
    let (name, size) = ("sparse", 3u64 << 30);
    let make =
        "truncate -s 3221225472 /root/sparse && echo middle | dd of=/root/sparse bs=1 seek=1000000000 conv=notrunc 2>/dev/null";
    sh(&node, machine, make);
    let there = |path: &str| format!("{machine}:{path}");
    let copied = node.cli(&["cp", &there("/root/sparse"), here.path().to_str().unwrap()]);
    assert_eq!(copied.code, Some(0), "{copied:?}");
    let file = here.path().join(name);
    let facts = fs::metadata(&file).unwrap();
    assert!(facts.len() == size && facts.blocks() * 512 < MIB as u64, "{} bytes, {} blocks", facts.len(), facts.blocks());
    let mut middle = [0; 7];
    std::os::unix::fs::FileExt::read_exact_at(&File::open(&file).unwrap(), &mut middle, 1_000_000_000).unwrap();
    assert_eq!(&middle, b"middle\n");
    // Copy the file back into the guest.
    let copied = node.cli(&["cp", file.to_str().unwrap(), &there("/tmp")]);
    assert_eq!(copied.code, Some(0), "{copied:?}");
    assert_eq!(
        sh(&node, machine, "stat -c %s /tmp/sparse; dd if=/tmp/sparse bs=1 skip=1000000000 count=6 2>/dev/null"),
        format!("{size}\nmiddle")
    );
}
