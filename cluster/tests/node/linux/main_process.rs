//! `farfork eval`: output, interrupts, and branches during an evaluation.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::{PYTHON, eval, fork, node_with, provide, sh};
use crate::support::{CliOutput, Node, ids};

/// Starts an evaluation, and returns once it has printed a line.
pub(super) fn start_eval(node: &Node, machine: &str, code: &str) -> Child {
    let mut child = node.command(&["eval", machine, code]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    assert_ne!(BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap(), 0);
    child
}

pub(super) fn interrupt(mut child: Child) -> CliOutput {
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    crate::support::wait(&mut child);
    CliOutput::of(child.wait_with_output().unwrap())
}

#[test]
fn real_eval_sees_the_variables_of_its_machine_but_not_those_of_a_snapshot() {
    let node = node_with(PYTHON);
    let code = "import os; os.environ.get('TOKEN'), os.popen('echo $TOKEN').read()";
    node.json(&["fork", PYTHON.name, "--name", "given", "-e", "TOKEN=a=b"]);
    node.json(&["snapshot", "given", "unread"]);
    assert_eq!(eval(&node, "given", code), r"('a=b', 'a=b\n')");

    let refused = node.cli(&["snapshot", "given", "later"]);
    assert!(refused.code != Some(0) && refused.err.contains("holds TOKEN"), "{refused:?}");
    node.json(&["snapshot", "given", "later", "--allow-variables"]);
    node.json(&["fork", "later", "--name", "other"]);
    assert_eq!(eval(&node, "other", code), r"(None, '\n')");

    let greedy = node.cli(&["exec", "other", "--", "tail", "/dev/zero"]);
    assert!(greedy.code == Some(137) && greedy.err.contains("out of memory"), "{greedy:?}");
}

#[test]
fn real_eval_returns_all_output_and_can_be_interrupted() {
    let node = node_with(PYTHON);
    let machine = &fork(&node, PYTHON, 1)[0];
    let code = "import os, sys\nprint('a')\nprint('b', file=sys.stderr)\nos.system('echo c; echo d >&2')\n\
                _ = sys.stdout.buffer.write(b'e')";
    let said = node.cli(&["eval", machine, code]);
    assert_eq!((said.code, said.out.as_str(), said.err.as_str()), (Some(0), "a\nc\ne", "b\nd\n"));
    let result = node.json(&["eval", machine, code]);
    assert!(result["stdout"] == "a\nc\ne" && result["stderr"] == "b\nd\n" && result["ok"] == true, "{result}");
    assert_eq!(eval(&node, machine, "print('x' * 3_000_000)").len(), 3_000_000, "more than a response holds");

    assert_eq!(eval(&node, machine, "import math; math.sqrt(16)"), "4.0", "the last expression is the value");

    let pool =
        "import multiprocessing\ndef twice(x): return 2 * x\nwith multiprocessing.Pool(2) as p: print(p.map(twice, [1, 2]))";
    assert_eq!(eval(&node, machine, pool), "[2, 4]");
    eval(&node, machine, "sys.stdout.close(); sys.stderr = None");
    assert_eq!(node.cli(&["eval", machine, code]).err, "b\nd\n", "the streams are restored");
    // Close the output early, as `| head -1` does.
    let code = "try:\n  while True: print(1)\nfinally: os.system('sleep 0.5; touch /tmp/stopped')";
    let mut endless = start_eval(&node, machine, code);
    drop(endless.stdout.take());
    assert_eq!(crate::support::wait(&mut endless).code(), Some(141));
    sh(&node, machine, "test -e /tmp/stopped");

    let said = interrupt(start_eval(&node, machine, "kept = 42\nprint('started')\nwhile True: pass"));
    assert!(said.code == Some(1) && said.err.contains("KeyboardInterrupt"), "{said:?}");
    assert_eq!(eval(&node, machine, "kept"), "42");

    let said = node.cli(&["eval", machine, "print('so far')\nhog = [bytes([1]) * (1 << 20) for _ in range(1000)]"]);
    assert!(said.code == Some(125) && said.out == "so far\n" && said.err.contains("out of memory"), "{said:?}");
}

#[test]
fn real_a_branch_during_an_eval_is_reseeded_within_that_eval() {
    let node = node_with(PYTHON);
    let parent = fork(&node, PYTHON, 1).remove(0);
    let code = "import os, ssl, time\nssl.RAND_bytes(1)\nprint('started')\n\
                while not os.path.exists('/tmp/go'): time.sleep(0.05)\n\
                during = random.random(), ssl.RAND_bytes(8).hex()";
    let mut running = start_eval(&node, &parent, code);
    let mut machines = ids(&node.json(&["branch", &parent, "-n", "2"])["children"]);
    machines.push(parent);
    let mut numbers = BTreeSet::new();
    for machine in &machines {
        sh(&node, machine, "touch /tmp/go");
        let drawn = eval(&node, machine, "print(*during, random.random(), ssl.RAND_bytes(8).hex())");
        numbers.extend(drawn.split(' ').map(str::to_owned));
    }
    assert!(running.wait().unwrap().success());
    assert_eq!(numbers.len(), 12, "{numbers:?}");
}

#[test]
fn real_subprocesses_of_the_main_process_get_distinct_seeds() {
    let node = node_with(PYTHON);
    let parent = fork(&node, PYTHON, 1).remove(0);
    let code = "import os, time\nanswers, to_parent = os.pipe()\nfor _ in range(2):\n  if not os.fork():\n    \
                while not os.path.exists('/tmp/go'): time.sleep(0.05)\n    \
                os.write(to_parent, random.randbytes(8)); os._exit(0)";
    eval(&node, &parent, code);
    let mut numbers = BTreeSet::new();
    for machine in ids(&node.json(&["branch", &parent, "-n", "2"])["children"]) {
        sh(&node, &machine, "touch /tmp/go");
        numbers.extend([(); 2].map(|()| eval(&node, &machine, "os.read(answers, 8).hex()")));
    }
    assert_eq!(numbers.len(), 4, "{numbers:?}");
}

/// The guest kernel reseeds its RNG by itself, so a branch never uses its parent's RNG state, even before the agent runs.
#[test]
fn real_the_kernel_reseeds_itself_without_the_agent() {
    let node = Node::start_leaving_out("rng,main");
    provide(&node, PYTHON);
    let draw = |machine: &str| eval(&node, machine, "__import__('os').urandom(16).hex()");
    let parent = fork(&node, PYTHON, 1).remove(0);
    draw(&parent);
    let numbers: BTreeSet<_> = ids(&node.json(&["branch", &parent, "-n", "4"])["children"]).iter().map(|id| draw(id)).collect();
    assert_eq!(numbers.len(), 4, "{numbers:?}");
}
