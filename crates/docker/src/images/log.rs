//! The lines of streamed responses, and the log of a build in the words of Docker's classic builder.

use api::wire::BuildEvent;
use dockerfile::{Base, Plan};
use serde_json::{Value, json};

use crate::error::Error;

/// The instructions that are steps of the build cache. The others count as cached if the next such step is.
const CACHED_KEYWORDS: [&str; 4] = ["ADD", "COPY", "RUN", "WORKDIR"];

pub(super) fn stream(text: &str) -> Value {
    json!({"stream": text})
}

/// Returns the last line of a response that has failed.
pub(super) fn failure(error: &Error) -> Value {
    json!({"error": error.message, "errorDetail": {"message": error.message}})
}

/// Translates the events of a build.
pub(super) struct Log {
    /// The instructions of the stages that are built.
    instructions: Vec<String>,
    /// Number of instructions that the builder has reached, and that have been shown.
    reached: usize,
    shown: usize,
    /// The command that has failed, and its exit status.
    failed: Option<(String, i32)>,
}

impl Log {
    pub(super) fn new(plan: &Plan) -> Self {
        let mut instructions = Vec::new();
        for (index, base) in &plan.stages {
            instructions.push(match base {
                Base::Scratch => "FROM scratch".to_owned(),
                Base::Image(image) => format!("FROM {image}"),
                Base::Stage(earlier) => format!("FROM {}", plan.file.stages[*earlier].name.as_deref().unwrap_or_default()),
            });
            instructions.extend(plan.file.stages[*index].instructions.iter().map(|instruction| instruction.text.clone()));
        }
        Self { instructions, reached: 0, shown: 0, failed: None }
    }

    /// Returns the texts for an event.
    pub(super) fn texts(&mut self, event: BuildEvent) -> Vec<String> {
        match event {
            BuildEvent::Step(text) => match text.strip_suffix(" (cached)") {
                Some(text) => self.step(text, true),
                None => self.step(&text, false),
            },
            BuildEvent::Warning(text) => vec![format!("[Warning] {text}\n")],
            BuildEvent::Output(text) => vec![text],
            BuildEvent::ErrorOutput(text) => vec![format!("\x1b[91m{text}\x1b[0m")],
            BuildEvent::CommandFailed { arguments, status } => {
                self.failed = Some((arguments.join(" "), status));
                Vec::new()
            }
            BuildEvent::Progress(_) | BuildEvent::Done(_) | BuildEvent::Error(_) => Vec::new(),
        }
    }

    /// Returns the texts that are left after a build has succeeded.
    pub(super) fn finish(&mut self) -> Vec<String> {
        self.reached = self.instructions.len();
        self.show_reached(false)
    }

    /// Returns the last line of a build whose command has failed, if that is the cause.
    pub(super) fn command_failure(&self) -> Option<Value> {
        let (command, status) = self.failed.as_ref()?;
        let message = format!("The command '{command}' returned a non-zero code: {status}");
        Some(json!({"error": message, "errorDetail": {"code": status, "message": message}}))
    }

    fn step(&mut self, text: &str, is_cached: bool) -> Vec<String> {
        // The builder shortens the texts, and prepares all base images before the first instruction.
        let is_it = |instruction: &String| !has_keyword(instruction, "FROM") && format!("{instruction:.200}") == text;
        let Some(skipped) = self.instructions[self.reached..].iter().position(is_it) else {
            let mut texts = self.show_reached(is_cached);
            texts.extend((!is_cached).then(|| format!("farfork: {text}\n")));
            return texts;
        };

        self.reached += skipped + 1;
        if CACHED_KEYWORDS.iter().any(|keyword| has_keyword(text, keyword)) { self.show_reached(is_cached) } else { Vec::new() }
    }

    fn show_reached(&mut self, is_cached: bool) -> Vec<String> {
        let mut texts = Vec::new();
        for instruction in &self.instructions[self.shown..self.reached] {
            self.shown += 1;
            texts.push(format!("Step {}/{} : {instruction}\n", self.shown, self.instructions.len()));
            if is_cached && !has_keyword(instruction, "FROM") {
                texts.push(" ---> Using cache\n".to_owned());
            }
        }
        texts
    }
}

fn has_keyword(instruction: &str, keyword: &str) -> bool {
    instruction.split_whitespace().next().is_some_and(|first| first.eq_ignore_ascii_case(keyword))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use dockerfile::Dockerfile;

    use super::*;

    #[test]
    fn steps_are_numbered_and_settings_count_as_cached_with_the_next_step() {
        let file = Dockerfile::parse("FROM box\nENV A=b\nRUN one\nENV C=d\nRUN two\nCMD sh").unwrap();
        let mut log = Log::new(&Plan::new(file, BTreeMap::new(), None).unwrap());

        let steps = ["FROM box (cached)", "ENV A=b", "RUN one (cached)", "ENV C=d", "RUN two", "CMD sh", "start with 128 MiB"];
        let mut texts: Vec<String> = steps.iter().flat_map(|text| log.texts(BuildEvent::Step((*text).to_owned()))).collect();
        texts.extend(log.finish());
        let expected = "Step 1/6 : FROM box\nStep 2/6 : ENV A=b\n ---> Using cache\nStep 3/6 : RUN one\n ---> Using cache\n\
            Step 4/6 : ENV C=d\nStep 5/6 : RUN two\nStep 6/6 : CMD sh\nfarfork: start with 128 MiB\n";
        assert_eq!(texts.concat(), expected);

        assert_eq!(log.command_failure(), None);
        log.texts(BuildEvent::CommandFailed { arguments: vec!["sh".to_owned(), "two".to_owned()], status: 3 });
        let detail = json!({"code": 3, "message": "The command 'sh two' returned a non-zero code: 3"});
        assert_eq!(log.command_failure().unwrap()["errorDetail"], detail);
    }
}
