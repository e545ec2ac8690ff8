//! Looks for secrets that every child of a template would share. Values are never reported.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;

use super::freezer::read_of_process;
use super::variables;
use crate::protocol::TEXT_MAX;

/// A variable looks secret if a word of its name ends with one of these suffixes, as in `API_TOKEN` and `PGPASSWORD`.
const SECRET_ENDINGS: [&str; 7] = ["PASSWORD", "PASSWD", "PASSPHRASE", "SECRET", "TOKEN", "APIKEY", "SECRETKEY"];
/// A variable looks secret if its name has one of these words followed by `KEY`, as in `API_KEY`.
const KEY_KINDS: [&str; 2] = ["API", "PRIVATE"];
/// A variable whose name ends with one of these words is a setting and not a secret, as in `POSTGRES_PASSWORD_FILE`.
const SETTING_ENDINGS: [&str; 18] = [
    "FILE",
    "PATH",
    "DIR",
    "URL",
    "URI",
    "ENDPOINT",
    "NAME",
    "LENGTH",
    "ARN",
    "TYPE",
    "HEADER",
    "ALGORITHM",
    "ENCRYPTION",
    "POLICY",
    "TTL",
    "TIMEOUT",
    "LIFETIME",
    "EXPIRY",
];
/// Words after which `TOKEN` means a language model's token and not a secret, as in `EOS_TOKEN`.
const MODEL_WORDS: [&str; 9] = ["MAX", "MIN", "NUM", "EOS", "BOS", "PAD", "UNK", "STOP", "SPECIAL"];
const SWITCHES: [&str; 8] = ["0", "1", "true", "false", "yes", "no", "on", "off"];
const SECRET_FILES: [&str; 11] = [
    "/root/.cache/huggingface/token",
    "/root/.config/gh/hosts.yml",
    "/root/.pgpass",
    "/root/.aws/credentials",
    "/root/.netrc",
    "/root/.docker/config.json",
    "/root/.kube/config",
    "/root/.git-credentials",
    "/root/.config/gcloud/application_default_credentials.json",
    "/root/.pypirc",
    "/root/.npmrc",
];

/// Describes each secret in the image's variables, in the environments of these processes, and in well-known files.
pub(super) fn find(processes: impl Iterator<Item = i32>) -> Vec<String> {
    let (mut found, mut seen) = (Vec::new(), BTreeSet::new());
    let mut check = |place: &str, name: &str, value: &str| {
        if is_secret(name, value) && seen.insert(name.to_owned()) {
            found.push(format!("{place} has {} in its environment", name.chars().take(TEXT_MAX / 4).collect::<String>()));
        }
    };
    // Every program in a child gets these variables, even if no running process has them.
    variables::of_image().iter().for_each(|(name, value)| check("the image", name, value));
    variables::of_machine().iter().for_each(|(name, value)| check("the machine", name, value));
    for pid in processes {
        let environment = read_of_process(pid, "environ");
        for (name, value) in String::from_utf8_lossy(&environment).split('\0').filter_map(|variable| variable.split_once('=')) {
            check(&format!("process {pid}"), name, value);
        }
    }
    let files = SECRET_FILES.iter().filter(|path| fs::metadata(path).is_ok()).map(|path| (*path).to_owned());
    let files = files.chain(private_keys("/root/.ssh", "id_")).chain(private_keys("/etc/ssh", "ssh_host_"));
    found.extend(files.map(|path| format!("the file {path}")));
    found
}

/// Returns the paths of the likely private keys in `directory`: files whose name starts with `prefix` and does not end with
/// `.pub`, and files whose first 64 bytes contain a PEM private key header.
fn private_keys(directory: &str, prefix: &str) -> Vec<String> {
    let is_key = |entry: &fs::DirEntry| {
        let (name, mut start) = (entry.file_name().to_string_lossy().into_owned(), [0; 64]);
        let mut read = || fs::File::open(entry.path()).and_then(|mut file| file.read(&mut start));
        name.starts_with(prefix) && !name.ends_with(".pub")
            || entry.path().is_file() && read().is_ok() && String::from_utf8_lossy(&start).contains("PRIVATE KEY-----")
    };
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .filter(is_key)
        .map(|entry| entry.path().display().to_string())
        .collect()
}

fn is_secret(name: &str, value: &str) -> bool {
    let name = name.to_ascii_uppercase();
    let words: Vec<&str> = name.split(|c: char| !c.is_ascii_alphabetic()).filter(|word| !word.is_empty()).collect();
    let marks_secret = |at: &usize| {
        let word = words[*at].trim_suffix('S');
        word != "TIKTOKEN" && SECRET_ENDINGS.iter().any(|ending| word.ends_with(ending))
            || word == "KEY" && at.checked_sub(1).is_some_and(|before| KEY_KINDS.contains(&words[before]))
    };
    let Some(at) = (0..words.len()).rfind(marks_secret) else { return false };
    let (word, last) = (words[at], words.len() - 1);
    let is_count = value.len() < 10 && value.parse::<f64>().is_ok();
    let is_of_model = at.checked_sub(1).is_some_and(|before| MODEL_WORDS.contains(&words[before]));
    let is_setting = SWITCHES.iter().any(|switch| value.eq_ignore_ascii_case(switch))
        || at < last && SETTING_ENDINGS.contains(&words[last])
        || word == "TOKEN" && (is_of_model || at < last && (is_count || words[last] == "ID"))
        || word == "TOKENS" && (is_of_model || is_count);
    !value.is_empty() && !is_setting
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_keys_are_found_under_any_name() {
        let directory = tempfile::tempdir().unwrap();
        for (name, text) in
            [("github", "-----BEGIN OPENSSH PRIVATE KEY-----\n"), ("id_a.pub", "ssh-ed25519 A"), ("config", "Host a")]
        {
            fs::write(directory.path().join(name), text).unwrap();
        }
        let path = directory.path().to_str().unwrap();
        assert_eq!(private_keys(path, "id_"), [format!("{path}/github")]);
    }

    #[test]
    fn secrets_are_distinguished_from_settings() {
        let secrets = "HF_TOKEN=hf_x github_token=x TOKEN=x AWS_SECRET_ACCESS_KEY=x OPENAI_API_KEY=x PGPASSWORD=123456 \
                       SECRET_KEY_BASE=x GITHUB_TOKEN_2=x API_KEY_PROD=x SSH_PRIVATE_KEY=x npm_config_authToken=x \
                       OPENAI_API_KEYS=x GITHUB_TOKENS=x VAULT_SECRET_ID=x DB_PASSWORD_PROD=123456";
        let settings = "MAX_TOKENS=4096 TOKENIZERS_PARALLELISM=false TIKTOKEN_CACHE_DIR=/c EMPTY_TOKEN= GPG_KEY=A035 \
                        POSTGRES_PASSWORD_FILE=/run/p MYSQL_ALLOW_EMPTY_PASSWORD=yes HF_HUB_DISABLE_IMPLICIT_TOKEN=1 \
                        TOKEN_BUDGET=8000 EOS_TOKEN=</s> MAX_TOKEN=99 OAUTH_TOKEN_URL=https://x SECRETARY=sam PWD=/ =x \
                        TIKTOKEN_ENCODING=cl100k_base MAX_NEW_TOKENS=512 PASSWORD_MIN_LENGTH=8";
        for (variables, expected) in [(secrets, true), (settings, false)] {
            for (name, value) in variables.split(' ').map(|variable| variable.split_once('=').unwrap()) {
                assert_eq!(is_secret(name, value), expected, "{name}");
            }
        }
    }
}
