//! The generated parts of `docs/reference/jail.md`.

use std::fmt::Write;

use types::system_calls::HARMLESS;

use super::{Case, Given, Refusal, Thread, cases};
use crate::jail::Mechanism;
use crate::jail::syscalls::{Allowed, Arguments, CONTROL, FIRST_PARENT, ROUTER, VCPU, ZYGOTE};

/// Renders the tables of allowed system calls as Markdown.
#[must_use]
pub fn render_syscalls() -> String {
    let mut page = String::new();

    section(&mut page, "Every thread, with any arguments", "| system call | why |\n|---|---|");
    for (call, why) in HARMLESS {
        line(&mut page, &format!("| `{call}` | {why} |"));
    }

    for (title, table) in [
        ("vCPU threads", VCPU),
        ("Control thread and copiers", CONTROL),
        ("Builder of a first parent, in addition to the control thread's", FIRST_PARENT),
        ("Zygote and shell builders, in addition to all of the above", ZYGOTE),
        ("Router of the guest network", ROUTER),
    ] {
        section(&mut page, title, "| system call | arguments | why |\n|---|---|---|");
        for Allowed { call, arguments, why } in table {
            line(&mut page, &format!("| `{call}` | {} | {why} |", describe(*arguments)));
        }
    }
    page
}

fn describe(arguments: Arguments) -> String {
    match arguments {
        Arguments::Any => "any".to_owned(),
        Arguments::OneOf(index, values) => {
            let names: Vec<String> = values.iter().map(|(name, _)| format!("`{}`", name.replace('|', "\\|"))).collect();
            format!("{}: {}", ordinal(index), names.join(", "))
        }
        Arguments::OverRam(files) => {
            let names: Vec<&str> = files.iter().map(|(name, _)| *name).collect();
            format!("only over guest memory, copy-on-write and not executable, from {}", names.join(" or "))
        }
        Arguments::Kick(index) => format!("{}: the signal that kicks a vCPU out of the guest (`SIGRTMIN`)", ordinal(index)),
    }
}

fn ordinal(index: u8) -> &'static str {
    ["first", "second", "third", "fourth", "fifth", "sixth"].get(usize::from(index)).copied().unwrap_or("last")
}

/// Renders the escape cases as Markdown, grouped by the mechanism that blocks them.
///
/// # Panics
/// If a case is refused with an error that has no name here.
#[must_use]
pub fn render_cases() -> String {
    let mut page = String::new();
    let (strict, layered): (Vec<&Case>, Vec<&Case>) = cases().partition(|case| case.behind.is_empty());
    let (count, first) = (strict.len() + layered.len(), strict.len());
    line(&mut page, &format!("\n{count} attempts. In {first} of them the named mechanism is the first that refuses."));
    for &mechanism in Mechanism::ALL.iter().rev() {
        let head = "| attempt | thread | what it does | provided | removed first | result |\n|---|---|---|---|---|---|";
        section(&mut page, &format!("Refused by {mechanism:?}"), head);
        for Case { name, what, thread, behind, refusal, given, .. } in cases().filter(|case| case.refused_by == mechanism) {
            let behind: Vec<String> = behind.iter().map(|mechanism| format!("{mechanism:?}")).collect();
            let thread = match thread {
                Thread::Control => "control",
                Thread::Vcpu => "vCPU",
            };
            let given = if *given == Given::Nothing { String::new() } else { format!("{given:?}") };
            let refusal = match refusal {
                Refusal::Killed => "SIGSYS".to_owned(),
                Refusal::OutOfMemory => "SIGKILL: out of memory".to_owned(),
                Refusal::Errno(errno) => format!("`{}`", syscalls::Errno::new(*errno).name().expect("the errno has a name")),
                Refusal::NoEffect => "no effect".to_owned(),
            };
            line(&mut page, &format!("| {name} | {thread} | {what} | {given} | {} | {refusal} |", behind.join(", ")));
        }
    }
    page
}

fn section(page: &mut String, title: &str, head: &str) {
    line(page, &format!("\n### {title}\n\n{head}"));
}

fn line(page: &mut String, text: &str) {
    writeln!(page, "{text}").expect("writing to a String cannot fail");
}
