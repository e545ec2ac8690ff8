//! Registry credentials of container tools: from their JSON files, or from the credential helpers that those files name.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use api::wire::RegistryCredentials;
use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde::Deserialize;
use types::Secret;
use types::secret::without_values;

use super::super::message::warn;
use super::error::CredentialError;
use super::reference::{Reference, canonical};

/// Size limits for a credentials file and for a helper's output.
const FILE_MAX: u64 = 4 << 20;
const OUTPUT_MAX: u64 = 64 << 10;
/// Timeout for a credential helper. It is long because the user may have to type a passphrase.
const HELPER_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The server name under which credential helpers store Docker Hub.
const HUB_SERVER: &str = "https://index.docker.io/v1/";
/// The user name with which a helper marks an identity token.
const TOKEN_USER: &str = "<token>";
const PADDING: GeneralPurposeConfig = GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
const BASE64: GeneralPurpose = GeneralPurpose::new(&STANDARD, PADDING);

/// Credentials for a registry.
#[derive(Clone, Debug)]
pub enum Credentials {
    /// A user name and password.
    Password {
        /// The user name.
        user: String,
        /// The password or access token.
        password: Secret,
    },
    /// An identity token, which the registry's token service exchanges for access tokens.
    Identity(Secret),
}

impl From<RegistryCredentials> for Credentials {
    fn from(RegistryCredentials { user, secret }: RegistryCredentials) -> Self {
        match user {
            Some(user) => Self::Password { user, password: secret },
            None => Self::Identity(secret),
        }
    }
}

/// Where a client takes its credentials from.
#[derive(Clone, Debug)]
pub enum CredentialSource {
    /// Files of container tools, which need not exist. The first match wins.
    Files(Vec<PathBuf>),
    /// Credentials for the registry itself, if any. Hosts that it redirects to never receive them.
    Given(Option<Credentials>),
}

#[derive(Debug)]
pub(super) struct Found {
    pub(super) credentials: Credentials,
    /// The file that holds the credentials or names their helper. `None` for given credentials.
    pub(super) file: Option<PathBuf>,
}

/// A credentials file, as written by `docker login`, `podman login` and others.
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

/// The output of a credential helper.
#[derive(Deserialize)]
struct HelperOutput {
    #[serde(rename = "Username")]
    user: String,
    #[serde(rename = "Secret")]
    secret: Secret,
}

/// Returns the credentials for an image from the first file that has them. A credential helper's failure is returned only if no
/// other file has credentials.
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
        let found = match lookup(&text, file, image)? {
            Some(Location::Inline(credentials)) => Some(credentials),
            Some(Location::Helper(program)) => query_helper(&program, file, image).unwrap_or_else(|error| {
                failed.get_or_insert(error);
                None
            }),
            None => None,
        };
        if let Some(credentials) = found {
            if let Some(error) = failed {
                warn(&format!("{error}; using the credentials of {}", file.display()));
            }
            return Ok(Some(Found { credentials, file: Some(file.clone()) }));
        }
    }
    failed.map_or(Ok(None), Err)
}

/// Where a file keeps the credentials for an image.
#[derive(Debug)]
pub(super) enum Location {
    Inline(Credentials),
    /// The credentials come from the helper program `docker-credential-NAME`.
    Helper(String),
}

/// Looks up an image in the content of a credentials file.
pub(super) fn lookup(text: &[u8], file: &Path, image: &Reference) -> Result<Option<Location>, CredentialError> {
    // `docker logout` leaves empty files.
    if text.trim_ascii().is_empty() {
        return Ok(None);
    }
    let settings: Settings = serde_json::from_slice(text)
        .map_err(|error| CredentialError::File { file: file.to_owned(), why: without_values(&error.to_string()) })?;
    let given = |name: &String| !name.is_empty();
    if let Some(program) = settings.helpers.as_ref().and_then(|all| most_specific(all, image)).filter(|name| given(name)) {
        return Ok(Some(Location::Helper(program.clone())));
    }
    if let Some(entry) = settings.auths.as_ref().and_then(|all| most_specific(all, image)) {
        let bad = || CredentialError::Entry { file: file.to_owned(), registry: image.registry().to_owned() };
        if let Some(credentials) = entry.credentials().map_err(|()| bad())? {
            return Ok(Some(Location::Inline(credentials)));
        }
    }
    Ok(settings.store.filter(given).map(Location::Helper))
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
        // Old versions of Docker pad the password with NUL bytes.
        let password = Secret::from(password.trim_end_matches('\0').to_owned());
        Ok(Some(Credentials::Password { user: user.to_owned(), password }))
    }
}

/// Returns the most specific entry for an image: `HOST/TEAM/APP`, then `HOST/TEAM`, then `HOST`.
fn most_specific<'a, T>(entries: &'a BTreeMap<String, T>, image: &Reference) -> Option<&'a T> {
    let whole = format!("{}/{}", image.registry(), image.repository());
    let mut names: Vec<&str> = vec![&whole];
    while let Some((shorter, _)) = names.last().and_then(|name| name.rsplit_once('/')) {
        names.push(shorter);
    }
    names.iter().find_map(|name| entries.iter().find(|(key, _)| key_matches(key, name)).map(|(_, entry)| entry))
}

/// Whether an entry's key, which may be a URL, matches `name`.
fn key_matches(key: &str, name: &str) -> bool {
    let bare = key.strip_prefix("https://").or_else(|| key.strip_prefix("http://"));
    let (host, path) = bare.unwrap_or(key).split_once('/').unwrap_or((bare.unwrap_or(key), ""));
    // Ignore the path if the key is a URL or ends in an API version. Such a path names the registry's API, not a repository.
    let path = if bare.is_some() || matches!(path, "v1" | "v1/" | "v2" | "v2/") { "" } else { path.trim_end_matches('/') };
    let (of_host, of_path) = name.split_once('/').unwrap_or((name, ""));
    canonical(&host.to_ascii_lowercase()) == of_host && path == of_path
}

/// Gets credentials from a credential helper.
fn query_helper(program: &str, file: &Path, image: &Reference) -> Result<Option<Credentials>, CredentialError> {
    let failed = |what: String| CredentialError::Helper { file: file.to_owned(), registry: image.registry().to_owned(), what };
    if program.contains('/') {
        return Err(failed("has a / in its name".to_owned()));
    }
    let mut command = Command::new(format!("docker-credential-{program}"));
    command.arg("get");
    let server = if image.is_docker_hub() { HUB_SERVER } else { image.registry() };
    run_helper(command, server, HELPER_TIMEOUT).map_err(failed)
}

/// Runs a helper and parses its output. Errors never quote the output.
fn run_helper(mut command: Command, server: &str, timeout: Duration) -> Result<Option<Credentials>, String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().map_err(|error| format!("cannot be run: {error}"))?;
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore a write error: a helper may respond without reading its input.
        let _ = stdin.write_all(server.as_bytes());
    }
    let output = read_output(&mut child, timeout);
    // Ignore the error: the helper may have exited already.
    let _ = child.kill();
    let status = child.wait().map_err(|error| format!("could not be waited for: {error}"))?;
    let Some(output) = output else { return Err(format!("timed out after {} s", timeout.as_secs_f32())) };
    if !status.success() {
        let is_unknown = String::from_utf8_lossy(&output).contains("credentials not found");
        return if is_unknown { Ok(None) } else { Err(format!("failed ({status})")) };
    }
    let HelperOutput { user, secret } = serde_json::from_slice(&output).map_err(|_| "returned invalid output".to_owned())?;
    Ok(match &user[..] {
        _ if secret.expose().is_empty() => None,
        TOKEN_USER => Some(Credentials::Identity(secret)),
        _ => Some(Credentials::Password { user, password: secret }),
    })
}

/// Reads a helper's output until it exits. Returns `None` on timeout.
fn read_output(child: &mut Child, timeout: Duration) -> Option<Vec<u8>> {
    let (stdout, deadline) = (child.stdout.take()?, Instant::now() + timeout);
    let (sender, output) = mpsc::channel();
    thread::spawn(move || {
        let mut bytes = Vec::new();
        // Ignore both errors: after a read error the partial output is used, and after a timeout nobody waits for the output.
        let _ = stdout.take(OUTPUT_MAX).read_to_end(&mut bytes);
        let _ = sender.send(bytes);
    });
    let output = output.recv_timeout(timeout).ok()?;
    while matches!(child.try_wait(), Ok(None)) {
        if Instant::now() > deadline {
            return None;
        }
        thread::sleep(POLL_INTERVAL);
    }
    Some(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(text: &str, image: &str) -> String {
        match lookup(text.as_bytes(), Path::new("auth.json"), &Reference::parse(image).unwrap()) {
            Ok(Some(Location::Inline(Credentials::Password { user, password }))) => format!("{user} {}", password.expose()),
            Ok(Some(Location::Inline(Credentials::Identity(token)))) => format!("token {}", token.expose()),
            Ok(Some(Location::Helper(program))) => format!("by {program}"),
            Ok(None) => "none".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn most_specific_entry_wins() {
        // The first three `auth` values are base64 for `a:b`, `c:d:e` and `f:g`.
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
    fn helpers_are_chosen_per_registry_with_a_default() {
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
    fn malformed_file_is_rejected_without_being_quoted() {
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
            let message = found(text, "a.example/x");
            assert!(
                message.starts_with("auth.json") && !message.contains("hunter2") && !message.contains("aHVu"),
                "{text}: {message}"
            );
        }
    }
    #[test]
    fn helper_responds_in_time_or_is_killed() {
        let message = |script: &str, timeout: Duration| {
            let mut command = Command::new("sh");
            command.args(["-c", script, "program", "get"]);
            match run_helper(command, "a.example", timeout) {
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
            ("echo hunter2", "returned invalid output"),
            ("yes", "returned invalid output"),
        ] {
            let found = message(script, long);
            // A helper that prints endlessly is killed by a signal.
            assert!(found == expected || script == "yes" && found.starts_with("failed"), "{script}: {found}");
        }
        assert_eq!(message("exec sleep 1000", Duration::from_millis(200)), "timed out after 0.2 s");
        assert_eq!(message("exec >&-; exec sleep 1000", Duration::from_millis(200)), "timed out after 0.2 s");
        let missing =
            run_helper(Command::new("/none/docker-credential-x"), "a.example", long).expect_err("the helper does not exist");
        assert!(missing.starts_with("cannot be run"), "{missing}");
    }
}
