//! Node identity and TLS trust. Must not open connections or depend on KVM or Raft.
//!
//! | module | contents |
//! |---|---|
//! | [`certificate`] | a node's certificate and key; parsing of peer certificates |
//! | [`authority`] | the certificate authority of a cluster |
//! | [`trust`] | which certificates are accepted, and which tenants their nodes may read |
//! | [`verify`] | adapters from these checks to rustls verifiers |
//! | [`https`] | TLS for the HTTP API |
//! | [`interception`] | TLS for the hosts that guests send secrets to |
//! | [`pem`] | parsing of user-supplied PEM files |
//! | [`signature`] | messages signed with a node's key |
//! | [`template_key`] | keys that sign templates |
//! | [`clock`] | the wall clock, for certificate validity |
#![forbid(unsafe_code)]

pub mod authority;
pub mod certificate;
pub mod clock;
pub mod https;
pub mod interception;
pub mod pem;
pub mod signature;
pub mod template_key;
pub mod trust;
pub mod verify;

pub use authority::{Authority, Root};
pub use certificate::{Certificate, Fingerprint, Identity, Peer, Role};
pub use trust::Trust;
