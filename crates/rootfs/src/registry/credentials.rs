//! Credentials where container tools keep them: in JSON files, or with programs that these name.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde::Deserialize;
use types::Secret;
use types::secret::without_values;

use super::super::message::warn;
use super::error::CredentialError;
use super::reference::{Reference, canonical};

/// The longest file, and the longest answer of a program.
const FILE_MAX: u64 = 4 << 20;
const ANSWER_MAX: u64 = 64 << 10;
/// Somebody may have to type a passphrase for it.
const HELPER_WITHIN: Duration = Duration::from_secs(120);
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// How Docker Hub is called by whoever asks a program for its credentials.
const HUB_SERVER: &str = "https://index.docker.io/v1/";
/// What a program calls the user of an identity token.
const TOKEN_USER: &str = "<token>";
const PADDING: GeneralPurposeConfig = GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
const BASE64: GeneralPurpose = GeneralPurpose::new(&STANDARD, PADDING);

#[derive(Debug)]
pub(super) enum Credentials {
    Password {
        user: String,
        password: Secret,
    },
    /// It is exchanged for others where the registry says.
    Identity(Secret),
}

#[derive(Debug)]
pub(super) struct Found {
    pub(super) credentials: Credentials,
    /// The file that has them, or names who has.
    pub(super) file: PathBuf,
}

/// A file of `docker login`, `podman login` and others.
#[derive(Deserialize)]
struct Settings {
    #[serde(default)]
    auths: Option<BTreeMap<String, Entry>>,
    #[serde(default, rename = "credHelpers")]
    helpers: Option<BTreeMap<String, String>>,
    #[serde(default, rename = "credsStore")]
    store: Option<String>,
}

#[derive(Deserialize)]
struct Entry {
    #[serde(default)]
    auth: Option<Secret>,
    #[serde(default)]
    username: Option<String>,
    #[serde(default)]
    password: Option<Secret>,
    #[serde(default, rename = "identitytoken")]
    identity: Option<Secret>,
}

/// What a program answers.
#[derive(Deserialize)]
struct Answer {
    #[serde(rename = "Username")]
    user: String,
    #[serde(rename = "Secret")]
    secret: Secret,
}

/// The credentials for an image in the first file that has some. A helper that fails is an error only if no file has any.
pub(super) fn find(files: &[PathBuf], image: &Reference) -> Result<Option<Found>, CredentialError> {
    let mut failed = None;
    for file in files {
        let io = |source| CredentialError::Io { file: file.clone(), source };
        let mut text = Vec::new();
        match fs::File::open(file) {
            Ok(open) => open.take(FILE_MAX + 1).read_to_end(&mut text).map_err(io)?,
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => continue,
            Err(error) => return Err(io(error)),
        };
        if text.len() as u64 > FILE_MAX {
            return Err(io(io::ErrorKind::FileTooLarge.into()));
        }
        let found = match look(&text, file, image)? {
            Some(Kept::Here(credentials)) => Some(credentials),
            Some(Kept::By(program)) => ask(&program, file, image).unwrap_or_else(|error| {
                failed.get_or_insert(error);
                None
            }),
            None => None,
        };
        if let Some(credentials) = found {
            if let Some(error) = failed {
                warn(&format!("{error}; using the credentials of {}", file.display()));
            }
            return Ok(Some(Found { credentials, file: file.clone() }));
        }
    }
    failed.map_or(Ok(None), Err)
}

/// Where credentials are.
#[derive(Debug)]
pub(super) enum Kept {
    Here(Credentials),
    /// With the program `docker-credential-NAME`.
    By(String),
}

/// What the text of a file has for an image.
pub(super) fn look(text: &[u8], file: &Path, image: &Reference) -> Result<Option<Kept>, CredentialError> {
    // `docker logout` leaves empty files.
    if text.trim_ascii().is_empty() {
        return Ok(None);
    }
    let settings: Settings = serde_json::from_slice(text)
        .map_err(|error| CredentialError::File { file: file.to_owned(), why: without_values(&error.to_string()) })?;
    let given = |name: &String| !name.is_empty();
    if let Some(program) = settings.helpers.as_ref().and_then(|all| nearest(all, image)).filter(|name| given(name)) {
        return Ok(Some(Kept::By(program.clone())));
    }
    if let Some(entry) = settings.auths.as_ref().and_then(|all| nearest(all, image)) {
        let bad = || CredentialError::Entry { file: file.to_owned(), registry: image.registry().to_owned() };
        if let Some(credentials) = entry.credentials().map_err(|()| bad())? {
            return Ok(Some(Kept::Here(credentials)));
        }
    }
    Ok(settings.store.filter(given).map(Kept::By))
}

impl Entry {
    fn credentials(&self) -> Result<Option<Credentials>, ()> {
        let given = |secret: &Option<Secret>| secret.clone().filter(|secret| !secret.expose().is_empty());
        if let Some(identity) = given(&self.identity) {
            return Ok(Some(Credentials::Identity(identity)));
        }
        let Some(auth) = given(&self.auth) else {
            let user = self.username.clone().filter(|user| !user.is_empty());
            return Ok(user.zip(given(&self.password)).map(|(user, password)| Credentials::Password { user, password }));
        };
        let both = BASE64.decode(auth.expose().trim()).map_err(drop)?;
        let both = String::from_utf8(both).map_err(drop)?;
        let (user, password) = both.split_once(':').ok_or(())?;
        // Old versions of Docker end it with zero bytes.
        let password = Secret::from(password.trim_end_matches('\0').to_owned());
        Ok(Some(Credentials::Password { user: user.to_owned(), password }))
    }
}

/// The entry with the longest name that the image is under: `HOST/TEAM/APP`, `HOST/TEAM`, `HOST`.
fn nearest<'a, T>(entries: &'a BTreeMap<String, T>, image: &Reference) -> Option<&'a T> {
    let whole = format!("{}/{}", image.registry(), image.repository());
    let mut names: Vec<&str> = vec![&whole];
    while let Some((shorter, _)) = names.last().and_then(|name| name.rsplit_once('/')) {
        names.push(shorter);
    }
    names.iter().find_map(|name| entries.iter().find(|(key, _)| is_called(key, name)).map(|(_, entry)| entry))
}

/// Whether the name of an entry, which may be a URL, is this one.
fn is_called(key: &str, name: &str) -> bool {
    let bare = key.strip_prefix("https://").or_else(|| key.strip_prefix("http://"));
    let (host, path) = bare.unwrap_or(key).split_once('/').unwrap_or((bare.unwrap_or(key), ""));
    // The paths of URLs are those of the registry's API.
    let path = if bare.is_some() || matches!(path, "v1" | "v1/" | "v2" | "v2/") { "" } else { path.trim_end_matches('/') };
    let (of_host, of_path) = name.split_once('/').unwrap_or((name, ""));
    canonical(&host.to_ascii_lowercase()) == of_host && path == of_path
}

/// Asks a program for credentials.
fn ask(program: &str, file: &Path, image: &Reference) -> Result<Option<Credentials>, CredentialError> {
    let failed = |what: String| CredentialError::Helper { file: file.to_owned(), registry: image.registry().to_owned(), what };
    if program.contains('/') {
        return Err(failed("has a / in its name".to_owned()));
    }
    let mut command = Command::new(format!("docker-credential-{program}"));
    command.arg("get");
    let server = if image.is_of_hub() { HUB_SERVER } else { image.registry() };
    answer(command, server, HELPER_WITHIN).map_err(failed)
}

/// What a program answers that is asked for a server's credentials. It is heard, and never quoted.
fn answer(mut command: Command, server: &str, within: Duration) -> Result<Option<Credentials>, String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().map_err(|error| format!("cannot be run: {error}"))?;
    if let Some(mut stdin) = child.stdin.take() {
        // One that does not read may answer nevertheless.
        let _ = stdin.write_all(server.as_bytes());
    }
    let answer = heard(&mut child, within);
    // It may have ended by itself.
    let _ = child.kill();
    let status = child.wait().map_err(|error| format!("is lost: {error}"))?;
    let Some(answer) = answer else { return Err(format!("gives no answer for {} s", within.as_secs_f32())) };
    if !status.success() {
        let is_unknown = String::from_utf8_lossy(&answer).contains("credentials not found");
        return if is_unknown { Ok(None) } else { Err(format!("failed ({status})")) };
    }
    let Answer { user, secret } =
        serde_json::from_slice(&answer).map_err(|_| "gives an answer that is not understood".to_owned())?;
    Ok(match &user[..] {
        _ if secret.expose().is_empty() => None,
        TOKEN_USER => Some(Credentials::Identity(secret)),
        _ => Some(Credentials::Password { user, password: secret }),
    })
}

/// All that a program prints until it ends, if that is in time.
fn heard(child: &mut Child, within: Duration) -> Option<Vec<u8>> {
    let (stdout, end) = (child.stdout.take()?, Instant::now() + within);
    let (sender, answer) = mpsc::channel();
    thread::spawn(move || {
        let mut bytes = Vec::new();
        // Of what breaks off the beginning counts, and nobody may wait for it any more.
        let _ = stdout.take(ANSWER_MAX).read_to_end(&mut bytes);
        let _ = sender.send(bytes);
    });
    let answer = answer.recv_timeout(within).ok()?;
    while matches!(child.try_wait(), Ok(None)) {
        if Instant::now() > end {
            return None;
        }
        thread::sleep(LOOK_EVERY);
    }
    Some(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(text: &str, image: &str) -> String {
        match look(text.as_bytes(), Path::new("auth.json"), &Reference::parse(image).unwrap()) {
            Ok(Some(Kept::Here(Credentials::Password { user, password }))) => format!("{user} {}", password.expose()),
            Ok(Some(Kept::Here(Credentials::Identity(token)))) => format!("token {}", token.expose()),
            Ok(Some(Kept::By(program))) => format!("by {program}"),
            Ok(None) => "none".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn the_entry_that_is_nearest_to_an_image_is_taken() {
        // a:b, c:d:e, f:g
        let text = r#"{ "auths": {
            "https://index.docker.io/v1/": { "auth": "YTpi" },
            "quay.io": { "auth": "YzpkOmU=" },
            "quay.io/team": { "auth": "Zjpn" },
            "https://Old.example:5000/v2/": { "username": "h", "password": "i" },
            "token.example": { "auth": "YTpi", "identitytoken": "j" },
            "empty.example": {}, "bare.example": { "auth": "" }
        } }"#;
        for (image, expected) in [
            ("python", "a b"),
            ("quay.io/other/app", "c d:e"),
            ("quay.io/team/app", "f g"),
            ("quay.io/teams/app", "c d:e"),
            ("old.example:5000/app", "h i"),
            ("old.example/app", "none"),
            ("token.example/app", "token j"),
            ("empty.example/app", "none"),
            ("bare.example/app", "none"),
            ("ghcr.io/app", "none"),
        ] {
            assert_eq!(found(text, image), expected, "{image}");
        }
    }

    #[test]
    fn programs_are_asked_for_what_does_not_stand_in_the_file() {
        let text = r#"{ "auths": { "a.example": { "auth": "YTpi" }, "b.example": { "auth": "YTpi" }, "c.example": {} },
            "credHelpers": { "b.example": "one", "docker.io": "hub" }, "credsStore": "rest" }"#;
        for (image, expected) in [
            ("a.example/x", "a b"),
            ("b.example/x", "by one"),
            ("c.example/x", "by rest"),
            ("d.example/x", "by rest"),
            ("x", "by hub"),
        ] {
            assert_eq!(found(text, image), expected, "{image}");
        }
    }

    #[test]
    fn what_is_broken_is_refused_without_being_quoted() {
        for text in ["", " \n", "{}", r#"{"auths":null,"HttpHeaders":{}}"#] {
            assert_eq!(found(text, "a.example/x"), "none", "{text}");
        }
        for text in [
            r#"{"auths":"hunter2"}"#,
            r#"{"auths":{"a.example":"hunter2"}}"#,
            r#"{"auths":{"a.example":{"auth":"hunter2!"}}}"#,
            r#"{"auths":{"a.example":{"auth":"aHVudGVyMg=="}}}"#,
            r#"{"auths":{"a.example":{"auth":["hunter2"]}}}"#,
            r#"{"auths":{"a.example":{"auth":"hunter2"#,
            "hunter2",
        ] {
            let said = found(text, "a.example/x");
            assert!(said.starts_with("auth.json") && !said.contains("hunter2") && !said.contains("aHVu"), "{text}: {said}");
        }
    }
    #[test]
    fn programs_answer_in_time_or_are_ended() {
        let said = |script: &str, within: Duration| {
            let mut command = Command::new("sh");
            command.args(["-c", script, "program", "get"]);
            match answer(command, "a.example", within) {
                Ok(Some(Credentials::Password { user, password })) => format!("{user} {}", password.expose()),
                Ok(Some(Credentials::Identity(token))) => format!("token {}", token.expose()),
                Ok(None) => "none".to_owned(),
                Err(what) => what,
            }
        };
        let long = Duration::from_secs(60);
        for (script, expected) in [
            (r#"echo "{\"ServerURL\":\"x\",\"Username\":\"$1\",\"Secret\":\"$(cat)\"}""#, "get a.example"),
            (r#"echo '{"Username":"<token>","Secret":"t"}'"#, "token t"),
            (r#"echo '{"Username":"","Secret":""}'"#, "none"),
            ("echo credentials not found in native keychain; exit 1", "none"),
            ("echo hunter2; exit 3", "failed (exit status: 3)"),
            ("echo hunter2", "gives an answer that is not understood"),
            ("yes", "gives an answer that is not understood"),
        ] {
            let found = said(script, long);
            // What prints without an end is ended by a signal.
            assert!(found == expected || script == "yes" && found.starts_with("failed"), "{script}: {found}");
        }
        assert_eq!(said("exec sleep 1000", Duration::from_millis(200)), "gives no answer for 0.2 s");
        assert_eq!(said("exec >&-; exec sleep 1000", Duration::from_millis(200)), "gives no answer for 0.2 s");
        let missing = answer(Command::new("/none/docker-credential-x"), "a.example", long).expect_err("it is not there");
        assert!(missing.starts_with("cannot be run"), "{missing}");
    }
}
