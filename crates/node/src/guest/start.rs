//! The record, on a template's disk, of what was started after its boot. With it the same disk can be booted with another size.

use agent::protocol::{Exec, ImageDefaults};
use serde::{Deserialize, Serialize};

use super::template::WarmUp;

const FORMAT: u32 = 1;
/// The script with which the presets `sandbox` and `code-interpreter` warm up.
pub const WARM_SCRIPT: &str = "/usr/lib/farfork/warm";

/// How a template was started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Start {
    /// The warm-up steps.
    pub warm: WarmUp,
    /// Whether the network interface was connected during them.
    pub network: bool,
}

/// The content of [`START_FILE`](agent::build::START_FILE). A warm-up command that ran to completion is left out: its effect on
/// the disk is already there, and it may not be repeatable.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    format: u32,
    image: Option<Program>,
    server: Option<String>,
    program: Option<Program>,
    ready: Option<String>,
    health_check: Option<Program>,
    main: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unstarted: Option<Program>,
    network: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct Program {
    arguments: Vec<String>,
    directory: Option<String>,
    user: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    environment: Vec<(String, String)>,
}

impl Program {
    fn of(exec: Exec) -> Self {
        Self { arguments: exec.arguments, directory: exec.directory, user: exec.user, environment: exec.environment }
    }

    fn into_exec(self) -> Exec {
        Exec {
            arguments: self.arguments,
            directory: self.directory,
            user: self.user,
            environment: self.environment,
            ..Exec::default()
        }
    }
}

/// Returns the record of a warm-up.
///
/// # Panics
/// Never: the record is plain data.
#[must_use]
pub fn encode(start: &Start) -> Vec<u8> {
    let WarmUp { of_image, command, program, ready, health_check, main, unstarted } = start.warm.clone();
    let record = Record {
        format: FORMAT,
        image: of_image.map(|ImageDefaults { directory, user }| Program::of(Exec { directory, user, ..Exec::default() })),
        server: command.filter(|_| ready.is_some()),
        program: program.map(Program::of),
        ready,
        health_check: health_check.map(Program::of),
        main,
        unstarted: unstarted.map(Program::of),
        network: start.network,
    };
    serde_json::to_vec(&record).expect("serializing plain data cannot fail")
}

/// Returns the warm-up that starts the recorded programs again, or `None` if the record is invalid or has an unknown format.
#[must_use]
pub fn decode(bytes: &[u8]) -> Option<Start> {
    let record = serde_json::from_slice::<Record>(bytes).ok().filter(|record| record.format == FORMAT)?;
    let warm = WarmUp {
        of_image: record.image.map(|Program { directory, user, .. }| ImageDefaults { directory, user }),
        command: record.server,
        program: record.program.map(Program::into_exec),
        ready: record.ready,
        health_check: record.health_check.map(Program::into_exec),
        main: record.main,
        unstarted: record.unstarted.map(Program::into_exec),
    };
    Some(Start { warm, network: record.network })
}

/// Makes a warm-up begin with [`WARM_SCRIPT`], whose effect is only in memory.
pub fn add_warm_script(warm: &mut WarmUp) {
    let server = warm.command.as_deref().unwrap_or_default();
    if !server.starts_with(WARM_SCRIPT) {
        warm.command = Some(format!("{WARM_SCRIPT} || exit\n{server}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_completed_commands_are_not_repeated() {
        let stored = r#"{"format":1,"image":{"arguments":[],"directory":"/app","user":null},"server":"httpd","program":null,"ready":"true","health_check":null,"main":"python3","network":true}"#;
        let Start { warm, network } = decode(stored.as_bytes()).unwrap();
        assert_eq!((warm.command.as_deref(), warm.main.as_deref()), (Some("httpd"), Some("python3")));
        assert_eq!(encode(&Start { warm: warm.clone(), network }), stored.as_bytes());
        assert_eq!(decode(&encode(&Start { warm: WarmUp { ready: None, ..warm }, network })).unwrap().warm.command, None);
        assert_eq!(decode(stored.replace(":1,", ":2,").as_bytes()), None);
    }
}
