//! Secrets are never printed, however malformed the file that contains them.

use std::path::Path;
use std::process::{Command, Stdio};

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use chaos::registry::{Registry, Reply};
use identity::{Identity, Role};
use types::NodeId;
use uuid::Uuid;

use crate::support::{CliOutput, PROGRAM};

/// Number of consecutive secret bytes that count as a leak, not as a coincidence.
const LEAK_BYTES: usize = 9;
const TOKEN: &str = "9d2c41fe70b35a88e6174f0cbb92d3a5c07e61f84a2d9b3350fe8c716da4b2e9";

/// Returns variants of `text` as mangled by mail, spreadsheets, editors, CI variables and incomplete copies.
fn broken(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let (half, third) = (text.len() / 2, text.len() / 3);
    let twice: String = text.lines().flat_map(|line| [line, "\n", line, "\n"]).collect();
    let texts = [
        ("whole", text.to_owned()),
        ("line breaks lost", text.replace('\n', "")),
        ("line breaks are spaces", text.replace('\n', " ")),
        ("line breaks are written", text.replace('\n', "\\n")),
        ("CRLF", text.replace('\n', "\r\n")),
        ("CR", text.replace('\n', "\r")),
        ("a byte order mark", format!("\u{FEFF}{text}")),
        ("the first half", text[..half].to_owned()),
        ("the second half", text[half..].to_owned()),
        ("a hole", [&text[..third], &text[half..]].concat()),
        ("each line twice", twice),
        ("twice", text.repeat(2)),
        ("quotes", format!("\"{}\"", text.trim())),
        ("a quote", format!("'{text}")),
        ("quotes lost", text.replace(['"', '\''], "")),
        ("a quote lost", text.replacen('"', "", 1)),
        ("another quote lost", text.chars().rev().collect::<String>().replacen('"', "", 1).chars().rev().collect()),
        ("no equals signs", text.replace('=', "")),
        ("another label", text.replace("PRIVATE KEY", "SECRET")),
        ("half a label", text.replacen("-----BEGIN", "----BEGIN", 1)),
        ("encoded again", STANDARD_NO_PAD.encode(text)),
    ];
    let mut all: Vec<(&str, Vec<u8>)> = texts.map(|(name, text)| (name, text.into_bytes())).into();
    all.push(("UTF-16", utf16(&format!("\u{FEFF}{text}"))));
    all.push(("UTF-16 without a mark", utf16(text)));
    all.push(("no text at the end", [text.as_bytes(), b"\xFF"].concat()));
    all
}

/// Returns whether `output` contains part of the secret: as text, as decimal or hexadecimal bytes, or in base64.
fn is_in(secret: &[u8], output: &str) -> bool {
    let runs = |is: fn(char) -> bool| output.split(move |c| !is(c)).filter(|run| run.len() >= LEAK_BYTES).collect::<Vec<_>>();
    let mut read = vec![output.as_bytes().to_vec()];
    read.push(output.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse().ok()).collect());
    for run in runs(|c| c.is_ascii_hexdigit()) {
        let of =
            |run: &str| (0..run.len() / 2).filter_map(|at| u8::from_str_radix(&run[2 * at..2 * at + 2], 16).ok()).collect();
        read.extend([of(run), of(&run[1..])]);
    }
    for run in runs(|c| c.is_ascii_alphanumeric() || "+/".contains(c)) {
        let of = |run: &str| STANDARD_NO_PAD.decode(&run[..run.len() / 4 * 4]).unwrap_or_default();
        read.extend((0..4).map(|at| of(&run[at..])));
    }
    secret.windows(LEAK_BYTES).any(|part| read.iter().any(|read| read.windows(LEAK_BYTES).any(|window| window == part)))
}

#[test]
fn parts_of_a_secret_are_found_in_any_encoding() {
    let secret = b"correct horse battery staple";
    let decimal = format!("illegal line: {secret:?}");
    let hex: String = secret.iter().map(|byte| format!("{byte:02X}")).collect();
    for output in ["a battery staple", &decimal, &hex, &hex[1..], &STANDARD_NO_PAD.encode([b"x", &secret[..]].concat())] {
        assert!(is_in(secret, output), "{output}");
    }
    assert!(!is_in(secret, "error: the horse is no battery: 17, 18"));
}

struct Workspace(tempfile::TempDir);

impl Workspace {
    fn write(&self, name: &str, bytes: &[u8]) -> String {
        let path = self.0.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Runs a command with both output formats and asserts that it prints no part of any secret.
    fn check(&self, form: &str, secrets: &[&[u8]], arguments: &[&str], input: &[u8]) {
        for output in ["table", "json"] {
            let stdin = self.write("stdin", input);
            let mut command = Command::new(PROGRAM);
            command.args(["--output", output]).args(arguments).stdin(Stdio::from(std::fs::File::open(stdin).unwrap()));
            command.env("FARFORK_CONFIG", self.0.path().join("config.toml")).env_remove("FARFORK_SOCKET");
            command.env("REGISTRY_AUTH_FILE", self.0.path().join("auth.json"));
            command.env("XDG_RUNTIME_DIR", self.0.path()).env("FARFORK_LOG", "trace").env("RUST_BACKTRACE", "1");
            let said = CliOutput::of(command.output().unwrap());
            for secret in secrets {
                assert!(
                    !is_in(secret, &said.out) && !is_in(secret, &said.err),
                    "{form}: {arguments:?} prints a secret: {said:?}"
                );
            }
            assert!(!said.err.contains("panicked"), "{form}: {said:?}");
        }
    }
}

fn keys() -> (String, String, Vec<u8>) {
    let identity = Identity::generate(NodeId::from_uuid(Uuid::now_v7()), Role::Voter).unwrap();
    let pem = identity.key_pem().to_owned();
    let body: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
    (identity.certificate_pem().to_owned(), pem, body.into_bytes())
}

#[test]
fn malformed_key_is_not_printed() {
    let workspace = Workspace(tempfile::tempdir().unwrap());
    let (certificate, key, body) = keys();
    let der = base64::engine::general_purpose::STANDARD.decode(&body).unwrap();
    let secrets = [&body[..], &der[..]];
    let (certificate, authority) = (workspace.write("good.pem", certificate.as_bytes()), TOKEN);
    let add = ["context", "add", "x", "--url", "https://192.0.2.1"];
    for (form, bytes) in broken(&key) {
        let file = workspace.write("bad", &bytes);
        let shown = ["--authority", authority, "--certificate", &certificate, "--key", &file];
        workspace.check(form, &secrets, &[&add[..], &shown].concat(), b"");
        let swapped = ["--authority", authority, "--certificate", &file, "--key", &certificate];
        workspace.check(form, &secrets, &[&add[..], &swapped].concat(), b"");
        workspace.check(form, &secrets, &[&add[..], &["--ca", &file, "--token-file", &file]].concat(), b"");
        // Also use the malformed file as the node's own key.
        let data = workspace.0.path().join("data").join(form);
        let (data, passphrase) = (data.to_str().unwrap(), workspace.write("passphrase", TOKEN.as_bytes()));
        std::fs::create_dir_all(data).unwrap();
        std::fs::write(Path::new(data).join("node.key"), &bytes).unwrap();
        std::fs::copy(&certificate, Path::new(data).join("node.pem")).unwrap();
        let init = ["cluster", "init", "--name", "a", "--advertise", "127.0.0.1:1", "--data", data, "--ca-passphrase-file"];
        workspace.check(form, &secrets, &[&init[..], &[&passphrase]].concat(), b"");
        let _ = std::fs::remove_file(workspace.0.path().join("config.toml"));
    }
}

#[test]
fn malformed_config_and_job_files_do_not_print_their_tokens() {
    let workspace = Workspace(tempfile::tempdir().unwrap());
    let secrets = [TOKEN.as_bytes()];
    let settings = format!("current = \"x\"\n\n[contexts.x]\nurls = [\"https://192.0.2.1\"]\ntoken = \"ffuser_{TOKEN}\"\n");
    let misplaced = ["authority", "urls", "contexts", "current", "tokn"].map(|field| settings.replace("token", field));
    let swapped = format!("[contexts.x]\nffuser_{TOKEN} = \"token\"\n");
    for (form, bytes) in [&settings, &swapped].into_iter().chain(&misplaced).flat_map(|text| broken(text)) {
        workspace.write("config.toml", &bytes);
        workspace.check(form, &secrets, &["context", "ls"], b"");
    }
    let _ = std::fs::remove_file(workspace.0.path().join("config.toml"));
    let job = format!("template = \"py\"\ninputs = {{ count = 1 }}\ncommand = [\"x\"]\n[env]\nPASSWORD = \"{TOKEN}\"\n");
    let misplaced =
        ["env = ", "command = ", "eval = [3]\ncommand = ", "inputs.list = "].map(|field| format!("{field}\"{TOKEN}\"\n"));
    for (form, bytes) in [&job].into_iter().chain(&misplaced).flat_map(|text| broken(text)) {
        let file = workspace.write("job.toml", &bytes);
        workspace.check(form, &secrets, &["run", &file, "--retries", "x"], b"");
        workspace.check(form, &secrets, &["run", &file, "--user", "a"], b"");
    }
}

#[test]
fn registry_credentials_are_not_printed() {
    let workspace = Workspace(tempfile::tempdir().unwrap());
    // This registry echoes the credentials that it receives.
    let registry = Registry::start(workspace.0.path(), |asked| match &asked.authorization {
        None => Reply::status(401, &[("www-authenticate", "Basic")]),
        Some(shown) => Reply::body(format!("{{\"manifests\":[{{\"digest\":\"{shown}\"}}]}}")),
    });
    let (address, both) = (registry.address(), STANDARD_NO_PAD.encode(format!("user:{TOKEN}")));
    let secrets = [TOKEN.as_bytes(), both.as_bytes()];
    let entry = |entry: &str| format!("{{\n  \"auths\": {{\n    \"{address}\": {entry}\n  }}\n}}\n");
    let files = [
        entry(&format!("{{ \"auth\": \"{both}\" }}")),
        entry(&format!("{{ \"username\": \"user\", \"password\": \"{TOKEN}\" }}")),
        entry(&format!("\"{TOKEN}\"")),
        format!("{{ \"credsStore\": \"{TOKEN}\" }}"),
    ];
    let image = format!("docker://{address}/app");
    for (form, bytes) in files.iter().flat_map(|text| broken(text)) {
        workspace.write("auth.json", &bytes);
        workspace.check(form, &secrets, &["template", "build", "x", "--rootfs", &image], b"");
    }
    assert!(registry.asked().iter().any(|asked| asked.authorization.is_some()));
    let named = format!("docker://user:{TOKEN}@{address}/app");
    workspace.check("in a name", &secrets, &["template", "build", "x", "--rootfs", &named], b"");
}

#[test]
fn malformed_token_is_not_printed() {
    let workspace = Workspace(tempfile::tempdir().unwrap());
    let secrets = [TOKEN.as_bytes()];
    let add = ["context", "add", "x", "--url", "https://192.0.2.1", "--authority", &"0".repeat(63), "--token-file"];
    for prefix in ["ffuser_", "ffjoin1-"] {
        for (form, bytes) in broken(&format!("{prefix}{TOKEN}\n")) {
            let file = workspace.write("token", &bytes);
            workspace.check(form, &secrets, &[&add[..], &[&file]].concat(), b"");
            workspace.check(form, &secrets, &[&add[..], &["-"]].concat(), &bytes);
            workspace.check(form, &secrets, &["cluster", "join", "-"], &bytes);
            let Ok(typed) = String::from_utf8(bytes) else { continue };
            if typed.contains('\0') {
                continue;
            }
            workspace.check(form, &secrets, &["cluster", "join", &typed], b"");
            if typed.contains(prefix) {
                workspace.check(form, &secrets, &[&add[..], &[&typed]].concat(), b"");
                workspace.check(form, &secrets, &["cluster", "join", prefix, &typed], b"");
            }
        }
    }
}
