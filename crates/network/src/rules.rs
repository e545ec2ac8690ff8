//! Per-guest allow and deny lists for outbound traffic.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use api::wire::{Egress, HeaderRules};
use ipnet::{IpNet, Ipv4Net};
use thiserror::Error;
use types::Tenant;

/// Maximum number of entries in a list.
const ENTRIES_MAX: usize = 256;
const ENTRY_BYTES_MAX: usize = 255;
/// Maximum number of IP addresses per guest that are allowed because an allowed DNS name resolved to them.
const LEARNED_MAX: usize = 1024;
const HEADERS_BYTES_MAX: usize = 16 << 10;
/// Headers that route or frame a request.
const RESERVED_HEADERS: [&str; 7] = ["host", "connection", "content-length", "transfer-encoding", "upgrade", "te", "trailer"];

/// A parsed [`Egress`]. The default allows the whole internet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    pub(crate) allowed: Vec<Ipv4Net>,
    pub(crate) denied: Vec<Ipv4Net>,
    /// Allowed DNS names, in lower case and without a trailing dot.
    names: Vec<String>,
    /// The guest's own headers, until they move to `interception`.
    pub(crate) headers: HeaderRules,
    pub(crate) interception: Option<Arc<Interception>>,
}

/// The owner of a guest whose requests are intercepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interception {
    /// The tenant whose secrets apply.
    pub tenant: Tenant,
    /// The certificate of its CA.
    pub certificate: String,
    /// The guest's own headers.
    pub headers: HeaderRules,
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
    #[error("invalid host {0:?}: write a name such as api.example.com or *.example.com, without a scheme, port or path")]
    Host(String),
    #[error("cannot set the header {0:?}: its name is invalid or reserved, or its value has a control character")]
    Header(String),
    #[error("the headers are larger than {HEADERS_BYTES_MAX} bytes")]
    LargeHeaders,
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
        let mut bytes = 0;
        for (host, headers) in &egress.headers {
            bytes += host.len();
            let normalized = rules.headers.entry(host_pattern(host)?).or_default();
            for (header, value) in headers {
                check_header(header, value.expose())?;
                bytes += header.len() + value.expose().len();
                normalized.insert(header.to_ascii_lowercase(), value.clone());
            }
        }
        if bytes > HEADERS_BYTES_MAX {
            return Err(RulesError::LargeHeaders);
        }
        Ok(Self { allowed: Ipv4Net::aggregate(&rules.allowed), denied: Ipv4Net::aggregate(&rules.denied), ..rules })
    }

    /// Returns the rules that allow nothing.
    #[must_use]
    pub fn deny_all() -> Self {
        Self { denied: vec![Ipv4Net::default()], ..Self::default() }
    }

    /// Whether the allow list matches this DNS name, so that the guest may reach the addresses that it resolves to.
    pub(crate) fn allows_name(&self, name: &str) -> bool {
        let name = name.to_ascii_lowercase();
        self.names.iter().any(|allowed| matches_host(allowed, &name))
    }

    /// Whether the lists allow a name, whichever addresses it has.
    pub(crate) fn allows_any_address_of(&self, name: &str) -> bool {
        self.denied.is_empty() || has_all(&self.allowed) || self.allows_name(name)
    }

    /// Returns the owner of the guest, if its requests are intercepted.
    #[must_use]
    pub fn interception(&self) -> Option<&Interception> {
        self.interception.as_deref()
    }

    /// Whether the guest may resolve this name. DNS queries can leak data, so a guest whose deny list covers all addresses may
    /// resolve only the names on its allow list.
    pub(crate) fn may_look_up(&self, name: &str) -> bool {
        !has_all(&self.denied) || has_all(&self.allowed) || self.allows_name(name)
    }
}

/// A guest's rules, with the addresses that it may reach because an allowed DNS name resolved to them.
#[derive(Clone)]
pub(crate) struct Lists {
    pub(crate) rules: Arc<Rules>,
    pub(crate) learned: BTreeSet<Ipv4Addr>,
}

impl Lists {
    pub(crate) fn new(rules: &Rules) -> Self {
        Self { rules: Arc::new(rules.clone()), learned: BTreeSet::new() }
    }

    pub(crate) fn allows(&self, address: Ipv4Addr) -> bool {
        self.learned.contains(&address) || is_in(&self.rules.allowed, address) || !is_in(&self.rules.denied, address)
    }

    /// Returns the DNS servers that the guest may query directly. An entry that allows everything names no particular server.
    pub(crate) fn name_servers(&self) -> Vec<Ipv4Net> {
        self.rules.allowed.iter().copied().filter(|range| range.prefix_len() > 0).collect()
    }

    /// Returns the lists with the addresses of a name, unless the rules do not allow the name or it adds nothing.
    pub(crate) fn with_learned(&self, name: &str, addresses: &[Ipv4Addr]) -> Option<Self> {
        if !self.rules.allows_name(name) || addresses.iter().all(|address| self.learned.contains(address)) {
            return None;
        }

        let mut lists = self.clone();
        if lists.learned.len() >= LEARNED_MAX {
            lists.learned.clear();
        }
        lists.learned.extend(addresses.iter().take(LEARNED_MAX));
        Some(lists)
    }
}

pub(crate) fn is_in(ranges: &[Ipv4Net], address: Ipv4Addr) -> bool {
    ranges.iter().any(|range| range.contains(&address))
}

fn has_all(ranges: &[Ipv4Net]) -> bool {
    ranges.iter().any(|range| range.prefix_len() == 0)
}

/// Returns whether a host name in lower case matches a result of [`host_pattern`].
#[must_use]
pub fn matches_host(pattern: &str, name: &str) -> bool {
    pattern.strip_prefix('*').map_or(name == pattern, |end| name.ends_with(end))
}

/// Normalizes a host name, which may begin with `*.`.
///
/// # Errors
/// [`RulesError::Host`] if it is anything else.
pub fn host_pattern(text: &str) -> Result<String, RulesError> {
    name(text).filter(|name| name.len() <= ENTRY_BYTES_MAX).ok_or_else(|| RulesError::Host(format!("{text:.64}")))
}

/// Checks that a node may set this header in a guest's request.
///
/// # Errors
/// [`RulesError::Header`] if it may not.
pub fn check_header(name: &str, value: &str) -> Result<(), RulesError> {
    let is_token = (1..=ENTRY_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let is_reserved = RESERVED_HEADERS.iter().any(|reserved| name.eq_ignore_ascii_case(reserved));
    if is_token && !is_reserved && !value.contains(char::is_control) {
        Ok(())
    } else {
        Err(RulesError::Header(format!("{name:.64}")))
    }
}

fn range(text: &str) -> Option<IpNet> {
    let text = text.trim();
    text.parse::<IpNet>().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from)).map(|range| range.trunc())
}

fn name(text: &str) -> Option<String> {
    let name = text.trim().trim_end_matches('.').to_ascii_lowercase();
    let labels = name.trim_prefix("*.");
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
        Rules::of(&Egress { allow: list(allow), deny: list(deny), ..Egress::default() })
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
