//! Refuses the instructions and flags that are not supported. Only the stages that the target needs are checked.

use crate::mode::Mode;
use crate::mount;
use crate::syntax::{Instruction, Kind};

impl Instruction {
    /// Checks what does not depend on variables.
    pub(crate) fn check_supported(&self) -> Result<(), String> {
        let (keyword, known): (&str, &[&str]) = match &self.kind {
            Kind::OnBuild => return Err("ONBUILD is not supported".to_owned()),
            Kind::Copy { is_add: true, .. } => {
                ("ADD", &["checksum", "chmod", "chown", "exclude", "keep-git-dir", "link", "unpack"])
            }
            Kind::Copy { .. } => ("COPY", &["chmod", "chown", "exclude", "from", "link", "parents"]),
            Kind::From { .. } => ("FROM", &["platform"]),
            Kind::HealthCheck(_) => ("HEALTHCHECK", &["interval", "retries", "start-interval", "start-period", "timeout"]),
            Kind::Run(_) => ("RUN", &["mount", "network", "security"]),
            _ => return Ok(()),
        };
        if let Kind::Copy { sources, .. } = &self.kind {
            sources.iter().map(String::as_str).try_for_each(check_not_git)?;
        }
        for (name, value) in &self.flags {
            let is_filter = name == "exclude" || (name == "parents" && self.keeps_parents());
            match name.as_str() {
                _ if !known.contains(&name.as_str()) => return Err(format!("{keyword} --{name} is not supported")),
                _ if is_filter && self.flag("from").is_some() => {
                    return Err(format!("COPY --{name} is not supported together with --from; use RUN --mount=from=..."));
                }
                "parents" | "unpack" if !["", "true", "false"].contains(&value.to_ascii_lowercase().as_str()) => {
                    return Err(format!("--{name}={value} is neither true nor false"));
                }
                "chmod" if !value.is_empty() && !value.contains(['$', '"', '\'']) => drop(Mode::parse(value)?),
                "mount" => mount::check(value)?,
                "network" if !["default", "none"].contains(&value.as_str()) => {
                    return Err(format!("RUN --network={value} is not supported; use default or none"));
                }
                "security" if value != "sandbox" => return Err(format!("RUN --security={value} is not supported")),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Refuses a source that BuildKit would clone: a `git` or `ssh` URL, `USER@HOST:PATH`, or an HTTP URL whose path ends in `.git`.
pub(crate) fn check_not_git(source: &str) -> Result<(), String> {
    let is_name =
        |text: &str, more: [char; 2]| !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || more.contains(&c));
    let is_git = match source.split_once("://") {
        Some(("git" | "ssh", _)) => true,
        Some(("http" | "https", rest)) => rest.split(['?', '#']).next().is_some_and(|path| path.ends_with(".git")),
        _ => {
            let login = source.split_once(':').and_then(|(login, _)| login.split_once('@'));
            login.is_some_and(|(user, host)| is_name(user, ['-', '_']) && is_name(host, ['-', '.']))
        }
    };
    if is_git { Err("Git repositories are not supported as sources; use RUN git clone".to_owned()) } else { Ok(()) }
}
