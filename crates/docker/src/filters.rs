//! The parameter `filters` of lists.

use std::collections::BTreeMap;

use regex_lite::Regex;
use serde::Deserialize;

use crate::error::{Error, Result};
use crate::times;

pub(crate) type Labels = BTreeMap<String, String>;

#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    List(Vec<String>),
    Set(BTreeMap<String, bool>),
}

#[derive(Default)]
pub(crate) struct Filters(BTreeMap<String, Vec<String>>);

impl Filters {
    /// Parses the parameter, and refuses any filter but `label` and those in `known`.
    pub(crate) fn parse(text: Option<&str>, known: &[&str]) -> Result<Self> {
        let given: BTreeMap<String, Values> =
            serde_json::from_str(text.unwrap_or("{}")).map_err(|_| Error::invalid("invalid filter"))?;
        if let Some(name) = given.keys().find(|name| *name != "label" && !known.contains(&name.as_str())) {
            return Err(Error::invalid(format!("invalid filter '{name:.40}'; farfork has label, {}", known.join(", "))));
        }
        let list = |values| match values {
            Values::List(list) => list,
            Values::Set(set) => set.into_keys().collect(),
        };
        Ok(Self(given.into_iter().map(|(name, values)| (name, list(values))).collect()))
    }

    pub(crate) fn values(&self, name: &str) -> &[String] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns whether a filter is absent, or has a value that matches.
    pub(crate) fn any(&self, name: &str, matches: impl Fn(&str) -> bool) -> bool {
        self.values(name).is_empty() || self.values(name).iter().any(|value| matches(value))
    }

    pub(crate) fn is(&self, name: &str, value: &str) -> bool {
        self.any(name, |wanted| wanted == value)
    }

    pub(crate) fn flag(&self, name: &str, value: bool) -> bool {
        self.any(name, |wanted| ["1", "true"].contains(&wanted.to_ascii_lowercase().as_str()) == value)
    }

    /// Matches the filter `name`, whose values are regular expressions.
    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.any("name", |pattern| Regex::new(pattern).is_ok_and(|pattern| pattern.is_match(name)))
    }

    pub(crate) fn has_labels(&self, labels: &Labels) -> bool {
        self.values("label").iter().all(|wanted| has_label(labels, wanted))
    }
}

/// The filters of a `prune` command.
pub(crate) struct PruneFilters {
    pub(crate) given: Filters,
    until_ns: u64,
}

impl PruneFilters {
    /// Parses the parameter, and refuses any filter but `label`, `label!`, `until` and those in `known`.
    pub(crate) fn parse(text: Option<&str>, known: &[&str]) -> Result<Self> {
        let given = Filters::parse(text, &[&["label!", "until"], known].concat())?;
        let until_ns = match given.values("until") {
            [] => u64::MAX,
            [until] => times::parse_filter(until)?,
            _ => return Err(Error::invalid("more than one until filter specified")),
        };
        Ok(Self { given, until_ns })
    }

    /// Returns whether an unused object is to be removed.
    pub(crate) fn matches(&self, created_ns: u64, labels: &Labels) -> bool {
        let spared = self.given.values("label!");
        let is_spared = !spared.is_empty() && spared.iter().all(|label| has_label(labels, label));
        created_ns < self.until_ns && self.given.has_labels(labels) && !is_spared
    }
}

/// Matches `NAME` or `NAME=VALUE`.
fn has_label(labels: &Labels, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((name, value)) => labels.get(name).is_some_and(|own| own == value),
        None => labels.contains_key(wanted),
    }
}
