//! The steps by which an image was made. They are only shown: an image is one disk, and has no layers.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::times;

const STEPS_MAX: usize = 256;
/// Maximum length of the texts of all steps, which are part of a record.
const CHARACTERS_MAX: usize = 32 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Step {
    pub(crate) created_ns: u64,
    pub(crate) created_by: String,
    pub(crate) comment: String,
}

impl Step {
    pub(crate) fn now(created_by: String, comment: String) -> Self {
        Self { created_ns: times::now(), created_by, comment }
    }
}

/// Reads the steps in an image's config, oldest first. Invalid fields count as empty.
pub(crate) fn of_config(config: &Value) -> Vec<Step> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let step = |entry: &Value| Step {
        created_ns: time_of(&entry["created"]).unwrap_or(0),
        created_by: text(&entry["created_by"]),
        comment: text(&entry["comment"]),
    };

    let entries = config["history"].as_array().map(Vec::as_slice).unwrap_or_default();
    entries[entries.len().saturating_sub(STEPS_MAX)..].iter().map(step).collect()
}

/// Returns the steps for the config of an image with one layer, which the last step has made.
pub(super) fn for_config(steps: &[Step]) -> Value {
    let entry = |(index, step): (usize, &Step)| {
        json!({
            "created": times::text(step.created_ns), "created_by": step.created_by, "comment": step.comment,
            "empty_layer": index + 1 < steps.len(),
        })
    };
    steps.iter().enumerate().map(entry).collect()
}

/// Drops the oldest steps and shortens the texts, so that the rest fits into a record.
pub(super) fn shortened(steps: &[Step]) -> Vec<Step> {
    let steps = &steps[steps.len().saturating_sub(STEPS_MAX)..];
    let length: usize = steps.iter().map(|step| step.created_by.len() + step.comment.len()).sum();
    if length <= CHARACTERS_MAX {
        return steps.to_vec();
    }

    let cut = |text: &str| text.chars().take(CHARACTERS_MAX / steps.len() / 2).collect::<String>();
    let shorten =
        |step: &Step| Step { created_ns: step.created_ns, created_by: cut(&step.created_by), comment: cut(&step.comment) };
    steps.iter().map(shorten).collect()
}

pub(super) fn time_of(value: &Value) -> Option<u64> {
    times::parse_filter(value.as_str()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_survive_a_config_and_fit_into_a_record() {
        let step = |text: String| Step { created_ns: 86_400 * times::SECOND, created_by: text, comment: "note".to_owned() };
        let steps = vec![step("ADD . /".to_owned()), step("CMD sh".to_owned())];
        let config = json!({"history": for_config(&steps)});
        assert_eq!(shortened(&of_config(&config)), steps);
        assert_eq!([&config["history"][0]["empty_layer"], &config["history"][1]["empty_layer"]], [&json!(true), &json!(false)]);

        let long: Vec<Step> = (0..1000).map(|number| step(format!("{number} {}", "x".repeat(9000)))).collect();
        let kept = shortened(&long);
        assert!(kept.len() == STEPS_MAX && kept[STEPS_MAX - 1].created_by.starts_with("999 x"));
        assert!(json!(kept).to_string().len() < 2 * CHARACTERS_MAX);
    }
}
