//! What one guest may reach.

use std::net::IpAddr;

use api::wire::Egress;
use ipnet::{IpNet, Ipv4Net};
use thiserror::Error;

/// The most entries of a list.
const ENTRIES_MAX: usize = 256;
const ENTRY_BYTES_MAX: usize = 255;

/// An [`Egress`] that was understood. The default lets a guest reach all of the internet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    pub(super) allowed: Vec<Ipv4Net>,
    pub(super) denied: Vec<Ipv4Net>,
    /// In lower case, without a dot at the end.
    names: Vec<String>,
}

/// A list that is not understood.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum RulesError {
    #[error("{0:?} cannot be allowed: it is no address, range or host name")]
    Allowed(String),
    #[error("{0:?} cannot be denied: it is no address or range")]
    Denied(String),
    #[error("a list of {0} destinations, where at most {ENTRIES_MAX} are possible")]
    TooMany(usize),
    #[error("a destination of more than {ENTRY_BYTES_MAX} bytes")]
    TooLong,
}

impl Rules {
    /// Reads both lists. Guests' links carry no IPv6, so such entries have no effect.
    ///
    /// # Errors
    /// [`RulesError`].
    pub fn of(egress: &Egress) -> Result<Self, RulesError> {
        let most = egress.allow.len().max(egress.deny.len());
        if most > ENTRIES_MAX {
            return Err(RulesError::TooMany(most));
        }
        let shown = |text: &str| text.chars().take(64).collect();
        if egress.allow.iter().chain(&egress.deny).any(|text| text.len() > ENTRY_BYTES_MAX) {
            return Err(RulesError::TooLong);
        }
        let mut rules = Self::default();
        for text in &egress.allow {
            match range(text) {
                Some(IpNet::V4(range)) => rules.allowed.push(range),
                Some(IpNet::V6(_)) => {}
                None => rules.names.push(name(text).ok_or_else(|| RulesError::Allowed(shown(text)))?),
            }
        }
        for text in &egress.deny {
            if let IpNet::V4(range) = range(text).ok_or_else(|| RulesError::Denied(shown(text)))? {
                rules.denied.push(range);
            }
        }
        Ok(Self { allowed: Ipv4Net::aggregate(&rules.allowed), denied: Ipv4Net::aggregate(&rules.denied), ..rules })
    }

    /// Whether the addresses of this name are allowed.
    pub(super) fn allows_name(&self, name: &str) -> bool {
        let name = name.to_ascii_lowercase();
        self.names.iter().any(|allowed| allowed.strip_prefix('*').map_or(name == *allowed, |end| name.ends_with(end)))
    }

    /// Whether this name may be looked up. Questions carry data, too: a guest that is shut in asks for what is allowed alone.
    pub(super) fn may_look_up(&self, name: &str) -> bool {
        let has_all = |ranges: &[Ipv4Net]| ranges.iter().any(|range| range.prefix_len() == 0);
        !has_all(&self.denied) || has_all(&self.allowed) || self.allows_name(name)
    }
}

fn range(text: &str) -> Option<IpNet> {
    let text = text.trim();
    text.parse::<IpNet>().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from)).map(|range| range.trunc())
}

fn name(text: &str) -> Option<String> {
    let name = text.trim().trim_end_matches('.').to_ascii_lowercase();
    let labels = name.strip_prefix("*.").unwrap_or(&name);
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    // Digits alone are an address with a slip.
    let is_name = labels.split('.').all(is_label) && labels.bytes().any(|byte| byte.is_ascii_alphabetic());
    is_name.then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(allow: &[&str], deny: &[&str]) -> Result<Rules, RulesError> {
        let list = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect();
        Rules::of(&Egress { allow: list(allow), deny: list(deny) })
    }

    #[test]
    fn who_is_shut_in_looks_up_what_is_allowed_alone() {
        let rules = of(&[" Example.COM. ", "*.example.org", "::1"], &["0.0.0.0/1", "128.0.0.0/1"]).unwrap();
        for name in ["example.com", "EXAMPLE.com", "a.b.example.org"] {
            assert!(rules.may_look_up(name), "{name}");
        }
        for name in ["a.example.com", "example.org", "badexample.org", "example.com.test", ""] {
            assert!(!rules.may_look_up(name), "{name}");
        }
        assert!(of(&[], &["192.0.2.7/24"]).unwrap().may_look_up("example.net"));
    }

    #[test]
    fn anything_else_is_refused() {
        for bad in ["", "192.0.2", "192.0.2.0/33", "https://example.com", "example.com:443", "*example.com", "a; flush ruleset"]
        {
            assert!(matches!(of(&[bad], &[]), Err(RulesError::Allowed(_))), "{bad}");
        }
        assert!(matches!(of(&[], &["example.com"]), Err(RulesError::Denied(_))));
        assert_eq!(of(&[&format!("{:300}", "192.0.2.1")], &[]), Err(RulesError::TooLong));
        assert_eq!(of(&[], &["192.0.2.1"; 257]), Err(RulesError::TooMany(257)));
    }
}
