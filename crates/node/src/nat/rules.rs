//! Per-guest allow and deny lists for outbound traffic.

use std::net::IpAddr;

use api::wire::Egress;
use ipnet::{IpNet, Ipv4Net};
use thiserror::Error;

/// Maximum number of entries in a list.
const ENTRIES_MAX: usize = 256;
const ENTRY_BYTES_MAX: usize = 255;

/// A parsed [`Egress`]. The default allows the whole internet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    pub(super) allowed: Vec<Ipv4Net>,
    pub(super) denied: Vec<Ipv4Net>,
    /// Allowed DNS names, in lower case and without a trailing dot.
    names: Vec<String>,
}

/// An invalid allow or deny list.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum RulesError {
    #[error("cannot allow outbound traffic to {0:?}: not an IP address, address range or host name")]
    Allowed(String),
    #[error("cannot deny outbound traffic to {0:?}: not an IP address or address range")]
    Denied(String),
    #[error("too many destinations in a list: {0}, at most {ENTRIES_MAX} are allowed")]
    TooMany(usize),
    #[error("an entry in the allow or deny list is longer than {ENTRY_BYTES_MAX} bytes")]
    TooLong,
}

impl Rules {
    /// Parses both lists. Guest links carry no IPv6, so IPv6 entries are ignored.
    ///
    /// # Errors
    /// [`RulesError`] if a list is too long or an entry is invalid.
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

    /// Whether the allow list matches this DNS name, so that the guest may reach the addresses that it resolves to.
    pub(super) fn allows_name(&self, name: &str) -> bool {
        let name = name.to_ascii_lowercase();
        self.names.iter().any(|allowed| allowed.strip_prefix('*').map_or(name == *allowed, |end| name.ends_with(end)))
    }

    /// Whether the guest may resolve this name. DNS queries can leak data, so a guest whose deny list covers all addresses may
    /// resolve only the names on its allow list.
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
    // Require a letter: an entry such as `10.0.0.256` is a mistyped IP address, not a host name.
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
    fn deny_all_resolves_only_allowed_names() {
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
    fn invalid_entries_are_rejected() {
        for bad in ["", "192.0.2", "192.0.2.0/33", "https://example.com", "example.com:443", "*example.com", "a; flush ruleset"]
        {
            assert!(matches!(of(&[bad], &[]), Err(RulesError::Allowed(_))), "{bad}");
        }
        assert!(matches!(of(&[], &["example.com"]), Err(RulesError::Denied(_))));
        assert_eq!(of(&[&format!("{:300}", "192.0.2.1")], &[]), Err(RulesError::TooLong));
        assert_eq!(of(&[], &["192.0.2.1"; 257]), Err(RulesError::TooMany(257)));
    }
}
