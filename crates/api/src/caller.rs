//! Identity, rights and tenant of the caller of a request.
//!
//! | caller | connects through | rights |
//! |---|---|---|
//! | a user of the host | the Unix socket | all, if the user started the node or is named by `--allow-uid` |
//! | a user of the cluster | HTTPS, with a token or a certificate | the level and tenant stored in the cluster |
//! | another node | the cluster port | those of the caller whose request it forwards; all for its own requests |

use control::state::Rights;
use hyper::header::{HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::id::TenantError;
use types::{FullName, Name, NameError, NodeId, Tenant};

use crate::code::ErrorCode;

/// Header in which a node names the caller of a forwarded request. Ignored unless the request comes from a node.
pub const CALLER: HeaderName = HeaderName::from_static("farfork-caller");

/// The caller of a request.
#[derive(Clone, Debug)]
pub struct Caller {
    /// Identity of the caller.
    pub who: Who,
    /// Rights of the caller; `None` denies every request.
    pub rights: Option<Rights>,
    /// Whether the caller is root or the user that runs the node. Only these may make the node read files on its host.
    pub is_owner: bool,
}

/// Identity of a [`Caller`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "snake_case")]
pub enum Who {
    /// A user of this host, identified by the kernel (SO_PEERCRED).
    #[display("uid {_0}")]
    Uid(u32),
    /// A user of the cluster.
    #[display("user {_0}")]
    User(Name),
    /// Another node, sending a request of its own rather than forwarding a user's.
    #[display("node {_0}")]
    Node(NodeId),
    /// An unauthenticated caller.
    #[display("a stranger")]
    Stranger,
    /// A caller whose request another node has admitted and forwarded.
    #[display("{_1} through node {_0}")]
    Through(NodeId, Box<Who>),
}

/// The content of the [`CALLER`] header.
#[derive(Serialize, Deserialize)]
struct CallerHeader {
    who: Who,
    rights: Option<Rights>,
}

impl Caller {
    /// Creates the caller for a user of this host.
    #[must_use]
    pub fn of_host(uid: u32, is_allowed: bool, is_owner: bool) -> Self {
        Self { who: Who::Uid(uid), rights: is_allowed.then_some(Rights::ALL), is_owner }
    }

    /// Creates the caller for a user of the cluster.
    #[must_use]
    pub fn of_user(name: &Name, rights: &Rights) -> Self {
        Self { who: Who::User(name.clone()), rights: Some(rights.clone()), is_owner: false }
    }

    /// Creates an unauthenticated caller, which has no rights.
    #[must_use]
    pub fn stranger() -> Self {
        Self { who: Who::Stranger, rights: None, is_owner: false }
    }

    /// Creates the caller for a request from another node: the caller named in `header`, or else the node itself.
    #[must_use]
    pub fn of_node(node: NodeId, header: Option<&HeaderValue>) -> Self {
        let Some(header) = header else { return Self { who: Who::Node(node), rights: Some(Rights::ALL), is_owner: false } };
        match serde_json::from_slice::<CallerHeader>(header.as_bytes()) {
            Ok(CallerHeader { who, rights }) => Self { who: Who::Through(node, Box::new(who)), rights, is_owner: false },
            Err(_) => Self { who: Who::Through(node, Box::new(Who::Stranger)), rights: None, is_owner: false },
        }
    }

    /// Returns the [`CALLER`] header for forwarding this caller's request to another node.
    ///
    /// # Panics
    /// Never: names and tenants are ASCII.
    #[must_use]
    pub fn header(&self) -> HeaderValue {
        let passed = CallerHeader { who: self.who.clone(), rights: self.rights.clone() };
        let text = serde_json::to_string(&passed).expect("a caller serializes to JSON");
        HeaderValue::from_str(&text).expect("names and tenants are ASCII")
    }

    /// Returns a copy of this caller with all rights, for running a fork that the cluster has placed on a node. Such a request
    /// lists the nodes to read the image from, which only admins may otherwise do.
    #[must_use]
    pub fn elevated_for_placement(&self) -> Self {
        Self { rights: Some(Rights::ALL), ..self.clone() }
    }

    /// Returns the only tenant that the caller may access; `None` if it may access all.
    #[must_use]
    pub fn tenant(&self) -> Option<&Tenant> {
        self.rights.as_ref().and_then(|rights| rights.tenant.as_ref())
    }

    /// Returns whether the caller may see this tenant's machines, images and jobs.
    #[must_use]
    pub fn sees(&self, tenant: &Tenant) -> bool {
        self.tenant().is_none_or(|own| own == tenant)
    }

    /// Parses a template name, which defaults to the caller's tenant.
    ///
    /// # Errors
    /// Fails if the name is invalid. Names in a tenant that the caller may not access are reported as not found.
    pub fn name(&self, text: &str) -> Result<FullName, Denied> {
        let own = self.tenant().cloned().unwrap_or_default();
        let name = FullName::parse_of(text, &own)?;
        if self.tenant().is_some_and(|own| *own != name.tenant) {
            return Err(Denied::UnknownTemplate { name: text.to_owned() });
        }
        Ok(name)
    }

    /// Returns the tenant for a new resource. `requested` is the tenant that the request names, if any.
    ///
    /// # Errors
    /// [`Denied`] if the caller may not use that tenant.
    pub fn tenant_for(&self, requested: Option<&str>) -> Result<Option<Tenant>, Denied> {
        let requested = requested.map(str::parse::<Tenant>).transpose()?;
        match (self.tenant(), requested) {
            (Some(own), Some(requested)) if *own != requested => Err(self.denied("the requested tenant is not the caller's")),
            (Some(own), _) => Ok(Some(own.clone())),
            (None, requested) => Ok(requested),
        }
    }

    /// Checks that the caller may make this node connect to other nodes' addresses. Only an admin of all tenants may do so.
    ///
    /// # Errors
    /// [`Denied::Forbidden`] if the caller is limited to one tenant.
    pub fn check_may_name_nodes(&self) -> Result<(), Denied> {
        match self.tenant() {
            Some(_) => Err(self.denied("only admins of all tenants may name other nodes")),
            None => Ok(()),
        }
    }

    /// Checks that the caller is root or the user that runs the node. Only they may make the node read or write host files.
    ///
    /// # Errors
    /// [`Denied::NotOwner`] unless the caller is root or the user that runs the node.
    pub fn check_owner(&self) -> Result<(), Denied> {
        if self.is_owner { Ok(()) } else { Err(Denied::NotOwner { who: self.who.clone() }) }
    }

    /// Returns the permission error for this caller, with the reason `why`.
    #[must_use]
    pub fn denied(&self, why: impl Into<String>) -> Denied {
        Denied::Forbidden { who: self.who.clone(), why: why.into() }
    }
}

/// Reason why a request is denied.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum Denied {
    #[error("permission denied: {who} may not use this node")]
    NotLetIn { who: Who },
    #[error("authentication failed: the caller is unknown")]
    Unknown,
    #[error("permission denied for {who}: {why}")]
    Forbidden { who: Who, why: String },
    #[error("permission denied: {who} may not make this node read or write files")]
    NotOwner { who: Who },
    #[error("no template {name}")]
    UnknownTemplate { name: String },
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Tenant(#[from] TenantError),
}

impl Denied {
    /// Returns the error code.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::NotLetIn { .. } | Self::Forbidden { .. } | Self::NotOwner { .. } => ErrorCode::Forbidden,
            Self::Unknown => ErrorCode::Unauthorized,
            Self::UnknownTemplate { .. } => ErrorCode::UnknownTemplate,
            Self::Name(_) => ErrorCode::BadName,
            Self::Tenant(_) => ErrorCode::BadTenant,
        }
    }

    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NotLetIn { .. } => "start the node with --allow-uid, or run the command as the node's user",
            Self::Unknown => {
                "send an unexpired token (Authorization: Bearer ...) or certificate that was registered with `farfork user add`"
            }
            Self::Forbidden { .. } => "ask a cluster admin for access; `farfork whoami` shows your rights",
            Self::NotOwner { .. } => "build templates as the user who runs the node, or as root",
            Self::UnknownTemplate { .. } => {
                "list templates with `farfork template ls`, or create one with `farfork template build`"
            }
            Self::Name(error) => error.remedy(),
            Self::Tenant(_) => "omit the tenant to use `default`, or spell it as on the other node",
        }
    }
}

#[cfg(test)]
mod tests {
    use control::state::Level;

    use super::*;

    fn user(level: Level, tenant: Option<&str>) -> Caller {
        let rights = Rights { level, tenant: tenant.map(|tenant| tenant.parse().unwrap()) };
        Caller { who: Who::User(Name::parse("ann").unwrap()), rights: Some(rights), is_owner: false }
    }

    #[test]
    fn forwarding_keeps_rights_and_invalid_headers_grant_none() {
        let node = NodeId::from_uuid(uuid::Uuid::from_u128(7));
        let ann = user(Level::Submit, Some("team-7"));
        let passed = Caller::of_node(node, Some(&ann.header()));
        assert_eq!(passed.rights, ann.rights);
        assert_eq!(passed.who, Who::Through(node, Box::new(ann.who.clone())));
        assert_eq!(Caller::of_node(node, None).rights, Some(Rights::ALL));
        for bad in ["", "{}", "root", "{\"who\":\"stranger\",\"rights\":7}"] {
            assert_eq!(Caller::of_node(node, Some(&HeaderValue::from_static(bad))).rights, None, "{bad}");
        }
    }

    #[test]
    fn names_default_to_the_callers_tenant() {
        let ann = user(Level::Submit, Some("team-7"));
        assert_eq!(ann.name("warm").unwrap().to_string(), "team-7/warm");
        assert_eq!(ann.name("team-7/warm").unwrap().to_string(), "team-7/warm");
        for other in ["default/warm", "team-8/warm"] {
            assert!(matches!(ann.name(other), Err(Denied::UnknownTemplate { .. })), "{other}");
        }
        assert!(ann.tenant_for(Some("team-8")).is_err() && ann.check_may_name_nodes().is_err());
        let root = user(Level::Admin, None);
        assert_eq!(root.name("warm").unwrap().to_string(), "warm");
        assert_eq!(root.name("team-8/warm").unwrap().to_string(), "team-8/warm");
        assert!(root.check_may_name_nodes().is_ok());
    }
}
