//! The parameter `changes` of `commit` and `import`.

use std::collections::BTreeMap;

use dockerfile::{Action, Config, Dockerfile, Plan, State};

use crate::error::{Error, Result};

/// Applies Dockerfile instructions that change only settings.
pub(crate) fn apply(config: Config, changes: &[&str]) -> Result<Config> {
    let invalid = |error: dockerfile::Error| Error::invalid(format!("invalid change: {}", error.message));
    let file = Dockerfile::parse(&format!("FROM scratch\n{}", changes.join("\n"))).map_err(invalid)?;
    let plan = Plan::new(file, BTreeMap::new(), None).map_err(invalid)?;
    let [stage] = &plan.file.stages[..] else { return Err(Error::invalid("FROM is not a valid change command")) };

    let mut state = State::new(config);
    for instruction in &stage.instructions {
        if let Some(Action::Run(_) | Action::Copy(_)) = state.evaluate(&plan, 0, instruction).map_err(invalid)? {
            return Err(Error::invalid(format!("{:.40} is not a valid change command", instruction.text)));
        }
    }
    Ok(state.config)
}
