//! Numeric results of Python in a guest. On the software CPU this tests instruction emulation; on KVM it is a control.

use vm::harness::{count, held};

use super::{PYTHON, eval, exec, fork, guests, node, node_with};

/// Expressions and their values on a physical CPU. None depends on how a library rounds the last bit.
const KNOWN: &[(&str, &str)] = &[
    (
        r#"(0.1 + 0.2).hex(), (2 ** 0.5).hex(), (1e308 * 10, -1 / 3).__repr__()"#,
        r#"('0x1.3333333333334p-2', '0x1.6a09e667f3bcdp+0', '(inf, -0.3333333333333333)')"#,
    ),
    (
        r#"[f(7.25, 2.5).hex() for f in (__import__('math').fmod, __import__('math').hypot, __import__('math').copysign)]"#,
        r#"['0x1.2000000000000p+1', '0x1.eacfc33c42c86p+2', '0x1.d000000000000p+2']"#,
    ),
    (
        r#"__import__('math').fsum([0.1] * 10), round(2.675, 2), 5e-324 / 2, float('nan') != float('nan')"#,
        r#"(1.0, 2.67, 0.0, True)"#,
    ),
    (
        r#"str(__import__('decimal').Context(prec=60).sqrt(2)), str(__import__('decimal').Context(prec=40).exp(1))"#,
        r#"('1.41421356237309504880168872420969807856967187537694807317668', '2.718281828459045235360287471352662497757')"#,
    ),
    (
        r#"3 ** 200 % (2 ** 127 - 1), -7 // 2, -7 % 5, int('9' * 40) * int('8' * 40)"#,
        r#"(10810968933129975378600013865352026249, -4, 3, 88888888888888888888888888888888888888871111111111111111111111111111111111111112)"#,
    ),
    (
        r#"__import__('struct').pack('<dfhq?', -0.5, 1.1, -2, 1 << 62, True).hex()"#,
        r#"'000000000000e0bfcdcc8c3ffeff000000000000004001'"#,
    ),
    (
        r#"__import__('json').dumps(__import__('json').loads('{"a": [1.5e3, null, "\\u00e9"], "b": -0.0}'))"#,
        r#"'{"a": [1500.0, null, "\\u00e9"], "b": -0.0}'"#,
    ),
    (
        r#"[getattr(__import__('hashlib'), name)(b'farfork' * 100).hexdigest()[:16] for name in ('md5', 'sha1', 'sha256', 'sha512', 'sha3_256', 'blake2b', 'blake2s')]"#,
        r#"['1121037d623e55dc', '6052fbed273c66e2', '2060be7c35ccd2a2', 'c8ddff4ba0d1f71c', '0ec564013f53af28', 'b956c1bc225758a6', '5e889a8bf9883b56']"#,
    ),
    (
        r#"__import__('zlib').crc32(bytes(range(256)) * 9), __import__('random').Random(5).random(), hash(1.5), hash(2 ** 61)"#,
        r#"(1746228858, 0.6229016948897019, 1152921504606846977, 1)"#,
    ),
];

/// Starts another main process with a module of this text, and returns its first message.
const FIRST_MESSAGE: &str = "import os, subprocess
def first_message(text):
    open('/dev/shm/module.py', 'w').write(text)
    ours, its = socket.socketpair()
    with subprocess.Popen(['python3', '-B', '/usr/lib/farfork/main.py', 'module'], stdin=its, env={**os.environ, 'PYTHONPATH': '/dev/shm'}) as main:
        message = json.loads(ours.recv(100)[4:])
        main.kill()
    return message";

#[test]
fn real_forks_wait_for_a_main_process_only_if_it_may_run_before_its_first_request() {
    let node = node_with(PYTHON);
    let children = fork(&node, PYTHON, 2);
    let shown = node.cli(&["show", &children[0]]).out;
    assert!(shown.contains(agent::protocol::MAIN_IS_PASSIVE), "{shown}");

    let draw = |machine: &str| eval(&node, machine, "random.getrandbits(64)");
    assert_ne!(draw(&children[0]), draw(&children[1]));

    // Evaluated code may have started anything.
    let branch = super::disks::only_child(&node.json(&["branch", &children[0]]));
    assert!(!node.cli(&["show", &branch]).out.contains(agent::protocol::MAIN_IS_PASSIVE));
    assert_ne!(draw(&children[0]), draw(&branch));

    let main = r#"--main=printf '\035\0\0\0{"op":"ready","passive":true}' >&0"#;
    let built = node.cli(&["template", "build", "dead", "--rootfs=base", "--ram=64MiB", main]);
    assert!(built.code != Some(0) && built.err.contains("trying the main process"), "{built:?}");

    eval(&node, &branch, FIRST_MESSAGE);
    for (module, is_passive) in [
        ("pass", "True"),
        ("import _thread, time; _thread.start_new_thread(time.sleep, (99,))", "False"),
        ("import signal; signal.signal(signal.SIGALRM, print)", "False"),
        ("import __main__; __main__.on_fork(len)", "False"),
    ] {
        assert_eq!(eval(&node, &branch, &format!("first_message({module:?})['passive']")), is_passive, "{module}");
    }
}

#[test]
fn real_guests_compute_the_same_results_as_hosts() {
    let node = node_with(PYTHON);
    let machine = &fork(&node, PYTHON, 1)[0];
    for (expression, value) in KNOWN {
        assert_eq!(eval(&node, machine, expression), *value, "{expression}");
    }
    // This takes minutes, and needs a root file system that `make soak` builds.
    if count(0, 1) == 1 {
        pass_pythons_own_tests();
    }
}

/// The computation-heavy parts of Python's own test suite.
const TESTS: &[&str] = &["test_float", "test_math", "test_struct", "test_hashlib", "test_json", "test_decimal"];

/// The matrix products use integers, so the order of additions does not affect them.
const NUMPY: &str = "
import numpy
dice = numpy.random.default_rng(5)
a, b = dice.integers(-50, 50, (120, 90)), dice.integers(-50, 50, (90, 70))
right = [[sum(int(x) * int(y) for x, y in zip(row, column)) for column in b.T] for row in a]
for kind in numpy.float64, numpy.float32, numpy.int64:
    assert (a.astype(kind) @ b.astype(kind) == numpy.array(right)).all(), kind
c = dice.standard_normal((40, 40))
assert numpy.allclose(numpy.linalg.inv(c) @ c, numpy.eye(40), atol=1e-8)
";

fn pass_pythons_own_tests() {
    let node = node(&[]);
    let rootfs = guests().join("python-tests.ext4");
    let built = node.cli(&["template", "build", "tests", "--rootfs", rootfs.to_str().unwrap(), "--ram", "768MiB"]);
    assert_eq!(built.code, Some(0), "{built:?}");
    let forked = node.json(&["fork", "tests"]);
    let machine = &crate::support::ids(&forked["children"])[0];
    for test in TESTS {
        let said = exec(&node, machine, &format!("cd /tmp && HOME=/root python3 -m test {test} 2>&1"));
        assert!(said.code == Some(0) && said.out.contains("1 test OK."), "{test}: {said:?}");
    }
    let said = node.cli(&["exec", machine, "--", "python3", "-c", NUMPY]);
    assert_eq!(said.code, Some(0), "{said:?}");
    held("of Python's own test files, and numpy", TESTS.len() as u64);
}
