//! Secrets of tenants, and the headers that they add to the requests of guests (decision 64).

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use api::wire::{Egress, HeaderRules, SecretInfo, SecretRequest};
use api::{Caller, ErrorCode};
use control::command::Refusal;
use control::state::{Secrets, StoredSecret, TenantStep};
use membership::{ClusterError, LocalNode, Membership, OperationError};
use node::NodeError;
use node::guest_network::{self, Gateway, GuestId, GuestStream, Interception, check_header, host_pattern, matches_host};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use types::{Secret, Tenant};
use uuid::Uuid;

use crate::quotas::Quotas;

const NAME_BYTES_MAX: usize = 128;
const VALUE_BYTES_MAX: usize = 8 << 10;
const HOSTS_MAX: usize = 16;
const METADATA_BYTES_MAX: usize = 2 << 10;
/// Maximum size of a header after its references to secrets are replaced.
const HEADER_BYTES_MAX: usize = 32 << 10;
/// Beginnings of a reference to a secret. E2B's SDKs write the second.
const REFERENCES: [&str; 2] = ["${secrets.", "${e2b.secrets."];

/// Stores secrets, and supplies them to the proxy.
#[derive(derive_new::new)]
pub struct SecretStore {
    local: Arc<LocalNode>,
    quotas: Arc<Quotas>,
}

impl SecretStore {
    /// Lists the caller's secrets, without their values.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn list_secrets(&self, caller: &Caller) -> Result<Vec<SecretInfo>, OperationError> {
        let state = self.local.member()?.read().await?;
        let own = state.tenants.secrets.iter().filter(|(tenant, _)| caller.sees(tenant));
        Ok(own.flat_map(|(tenant, secrets)| secrets.named.iter().map(|(name, secret)| view(tenant, name, secret))).collect())
    }

    /// Stores or replaces a secret. Its name may begin with `TENANT/`.
    ///
    /// # Errors
    /// Fails if the request is invalid, the tenant has too many secrets, or there is no quorum.
    pub async fn set_secret(&self, caller: &Caller, given: &str, request: SecretRequest) -> Result<SecretInfo, OperationError> {
        let (tenant, name) = parse_name(caller, given)?;
        let SecretRequest { value, hosts, header, prefix, allow_http, metadata } = request;
        let prefix = prefix.unwrap_or_else(|| if header.is_none() { "Bearer " } else { "" }.to_owned());
        let header = header.unwrap_or_else(|| "Authorization".to_owned());
        let metadata_bytes: usize = metadata.iter().map(|(name, text)| 1 + name.len() + text.len()).sum();
        if value.expose().is_empty() || prefix.len() + value.expose().len() > VALUE_BYTES_MAX {
            return Err(OperationError::Invalid(format!("a secret must have 1 to {VALUE_BYTES_MAX} bytes")));
        }
        if hosts.len() > HOSTS_MAX || metadata_bytes > METADATA_BYTES_MAX {
            return Err(OperationError::Invalid(format!(
                "a secret has at most {HOSTS_MAX} hosts and {METADATA_BYTES_MAX} bytes of metadata"
            )));
        }
        check_header(&header, &format!("{prefix}{}", value.expose())).map_err(NodeError::from)?;
        let hosts: Vec<String> =
            hosts.iter().map(|host| host_pattern(host)).collect::<Result<_, _>>().map_err(NodeError::from)?;
        if !hosts.is_empty() && !prefix.is_empty() && value.expose().starts_with(&prefix) {
            let message = "the value begins with its prefix, which would be sent twice";
            return Err(OperationError::new(
                ErrorCode::BadRequest,
                message,
                "remove it from the value, or set an empty prefix",
            ));
        }
        let state = self.local.member()?.read().await?;
        let mut others = state.tenants.secrets.get(&tenant).into_iter().flat_map(|secrets| &secrets.named);
        if let Some((other, _)) = others.find(|(other, of)| {
            **other != name && of.header.eq_ignore_ascii_case(&header) && of.hosts.iter().any(|host| hosts.contains(host))
        }) {
            let message = format!("secret {other} already sets {header} for one of these hosts");
            return Err(OperationError::new(ErrorCode::BadRequest, message, "replace or remove that secret"));
        }
        self.ensure_authority(&tenant).await?;
        let now = identity::clock::now_ms();
        let (id, version, created_unix_ms, updated_unix_ms) = (Uuid::now_v7(), 1, now, now);
        let secret =
            StoredSecret { id, value, hosts, header, prefix, allow_http, metadata, version, created_unix_ms, updated_unix_ms };
        let state = self
            .quotas
            .commit_for_tenant(&tenant, TenantStep::SetSecret(tenant.clone(), name.clone(), Box::new(secret)))
            .await?;
        find(&state, &tenant, &name)
    }

    /// Removes a secret. Requests that begin afterwards no longer get it.
    ///
    /// # Errors
    /// Fails if it is not found, or there is no quorum.
    pub async fn remove_secret(&self, caller: &Caller, given: &str) -> Result<SecretInfo, OperationError> {
        let (tenant, name) = parse_name(caller, given)?;
        let secret = find(&*self.local.member()?.read().await?, &tenant, &name)?;
        self.quotas.commit_for_tenant(&tenant, TenantStep::RemoveSecret(tenant.clone(), name)).await?;
        Ok(secret)
    }

    /// Prepares the cluster for a machine whose egress rules set headers.
    pub async fn prepare_headers(&self, tenant: &Tenant, egress: Option<&Egress>) -> Result<(), OperationError> {
        if egress.is_some_and(|egress| !egress.headers.is_empty()) { self.ensure_authority(tenant).await } else { Ok(()) }
    }

    async fn ensure_authority(&self, tenant: &Tenant) -> Result<(), OperationError> {
        if self.local.member()?.consensus.stale().tenants.secrets.contains_key(tenant) {
            return Ok(());
        }
        let (certificate, key) = identity::interception::generate(tenant).map_err(|_| ClusterError::NoRandomness)?;
        self.quotas.commit_for_tenant(tenant, TenantStep::AddAuthority(tenant.clone(), certificate, key.into())).await.map(drop)
    }

    /// Starts leading guests to the proxy, and returns their connections, if this node is in a cluster and has a gateway.
    #[must_use]
    pub fn intercept(&self) -> Option<mpsc::Receiver<GuestStream>> {
        self.local.service().gateway()?.intercept(Box::new(ClusterSecrets(Arc::clone(self.local.member().ok()?))))
    }

    /// Returns a guest that has connected to the proxy, if its requests are intercepted.
    #[must_use]
    pub fn proxied_guest(self: &Arc<Self>, id: GuestId) -> Option<ProxiedGuest> {
        let owner = self.local.service().gateway()?.interception_of(id)?;
        Some(ProxiedGuest { secrets: Arc::clone(self), id, tenant: owner.tenant.clone() })
    }
}

/// A guest as the proxy sees it. Secrets and rules are looked up for each request, so that changes apply at once.
#[derive(Clone)]
pub struct ProxiedGuest {
    secrets: Arc<SecretStore>,
    id: GuestId,
    tenant: Tenant,
}

impl ProxiedGuest {
    /// Returns the tenant, and the key of its CA.
    #[must_use]
    pub fn authority(&self) -> Option<(&Tenant, Secret)> {
        Some((&self.tenant, self.secrets()?.key.clone()))
    }

    /// Returns the name that the guest has resolved to one of the proxy's addresses.
    #[must_use]
    pub fn name_of(&self, proxied: Ipv4Addr) -> Option<String> {
        Some(self.gateway().ok()?.name_of(self.id, proxied)?.to_ascii_lowercase())
    }

    /// Connects to a host, at an address that the guest may reach.
    ///
    /// # Errors
    /// If there is none, or none accepts.
    pub async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        self.gateway()?.connect(self.id, host, port).await
    }

    /// Checks that the guest's rules do not shut it off from a name.
    ///
    /// # Errors
    /// If they do.
    pub fn check_rules(&self, host: &str) -> io::Result<()> {
        self.gateway()?.check_name(self.id, host)
    }

    /// Returns the headers to set in a request to a host, by their names in lower case.
    ///
    /// # Errors
    /// A message, if the guest's rules refer to a secret that is missing or not meant for this request.
    pub fn headers(&self, host: &str, is_tls: bool) -> Result<BTreeMap<String, Secret>, String> {
        let owner = self.gateway().ok().and_then(|gateway| gateway.interception_of(self.id));
        match (self.secrets(), owner.as_deref()) {
            (Some(secrets), Some(Interception { tenant, headers, .. })) if *tenant == self.tenant => {
                headers_for(&secrets.named, headers, host, is_tls)
            }
            _ => Ok(BTreeMap::new()),
        }
    }

    fn gateway(&self) -> io::Result<&Gateway> {
        Ok(self.secrets.local.service().gateway().ok_or(io::ErrorKind::NotFound)?)
    }

    fn secrets(&self) -> Option<Arc<Secrets>> {
        self.secrets.local.member().ok()?.consensus.stale().tenants.secrets.get(&self.tenant).cloned()
    }
}

struct ClusterSecrets(Arc<Membership>);

impl guest_network::Secrets for ClusterSecrets {
    fn authority(&self, tenant: &Tenant) -> Option<(String, bool)> {
        let secrets = self.0.consensus.stale().tenants.secrets.get(tenant).cloned()?;
        Some((secrets.certificate.clone(), secrets.named.values().any(|secret| !secret.hosts.is_empty())))
    }

    fn has_host(&self, tenant: &Tenant, host: &str) -> bool {
        let state = self.0.consensus.stale();
        let secrets = state.tenants.secrets.get(tenant).into_iter().flat_map(|secrets| secrets.named.values());
        secrets.flat_map(|secret| &secret.hosts).any(|pattern| matches_host(pattern, host))
    }
}

/// A machine's own headers override those of stored secrets. Within each, the most specific pattern wins.
pub(crate) fn headers_for(
    secrets: &BTreeMap<String, StoredSecret>,
    own: &HeaderRules,
    host: &str,
    is_tls: bool,
) -> Result<BTreeMap<String, Secret>, String> {
    let rank = |pattern: &String| matches_host(pattern, host).then(|| (!pattern.starts_with('*'), pattern.len()));
    let mut found = Vec::new();
    for secret in secrets.values().filter(|secret| is_tls || secret.allow_http) {
        if let Some(rank) = secret.hosts.iter().filter_map(rank).max() {
            found.push((
                (false, rank),
                secret.header.to_ascii_lowercase(),
                format!("{}{}", secret.prefix, secret.value.expose()),
            ));
        }
    }
    let value_of = |name: &str, header: &str| match secrets.get(name) {
        None => Err(format!("secret {name:.128} not found")),
        Some(secret) if !secret.hosts.is_empty() && secret.hosts.iter().all(|pattern| rank(pattern).is_none()) => {
            Err(format!("secret {name} is not for this host"))
        }
        // Hosts echo other headers, such as `Origin`.
        Some(secret) if !secret.hosts.is_empty() && !secret.header.eq_ignore_ascii_case(header) => {
            Err(format!("secret {name} is only for the header {}", secret.header))
        }
        Some(secret) if !is_tls && !secret.allow_http => Err(format!("secret {name} is sent only over HTTPS")),
        Some(secret) => Ok(secret.value.expose()),
    };
    for (rank, headers) in own.iter().filter_map(|(pattern, headers)| Some((rank(pattern)?, headers))) {
        for (header, template) in headers {
            found.push(((true, rank), header.clone(), fill(template.expose(), |name| value_of(name, header))?));
        }
    }
    found.sort_by_key(|(rank, ..)| *rank);
    Ok(found.into_iter().map(|(_, header, value)| (header, value.into())).collect())
}

/// Replaces the references to secrets in a header's value.
pub fn fill<'a>(mut template: &str, value_of: impl Fn(&str) -> Result<&'a str, String>) -> Result<String, String> {
    let mut filled = String::new();
    while let Some((before, after)) =
        REFERENCES.iter().filter_map(|start| template.split_once(start)).min_by_key(|(before, _)| before.len())
    {
        let (name, rest) = after.split_once('}').ok_or("a reference to a secret has no closing brace")?;
        filled.extend([before, value_of(name)?]);
        if filled.len() > HEADER_BYTES_MAX {
            return Err(format!("a header is larger than {HEADER_BYTES_MAX} bytes"));
        }
        template = rest;
    }
    Ok(filled + template)
}

fn parse_name(caller: &Caller, given: &str) -> Result<(Tenant, String), OperationError> {
    let (tenant, name) = given.split_once('/').map_or((None, given), |(tenant, name)| (Some(tenant), name));
    let is_valid = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.len() <= NAME_BYTES_MAX
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if !is_valid {
        let remedy = "use 1 to 128 of A-Z a-z 0-9 . _ -, beginning with a letter or digit";
        return Err(OperationError::new(ErrorCode::BadName, "invalid name for a secret", remedy));
    }
    Ok((caller.tenant_for(tenant)?.unwrap_or_default(), name.to_owned()))
}

fn find(state: &control::State, tenant: &Tenant, name: &str) -> Result<SecretInfo, OperationError> {
    let secret = state.tenants.secrets.get(tenant).and_then(|secrets| secrets.named.get(name));
    Ok(view(tenant, name, secret.ok_or_else(|| ClusterError::from(Refusal::UnknownSecret(name.to_owned())))?))
}

fn view(tenant: &Tenant, name: &str, secret: &StoredSecret) -> SecretInfo {
    let StoredSecret { id, hosts, header, prefix, allow_http, metadata, version, created_unix_ms, updated_unix_ms, .. } =
        secret.clone();
    let (tenant, name) = (tenant.to_string(), name.to_owned());
    SecretInfo { id, tenant, name, hosts, header, prefix, allow_http, metadata, version, created_unix_ms, updated_unix_ms }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(secrets: &[(&str, &[&str])], own: &str, host: &str, is_tls: bool) -> Result<Option<String>, String> {
        let stored = |(name, hosts): &(&str, &[&str])| {
            let secret = StoredSecret {
                id: Uuid::nil(),
                value: format!("${{secrets.{name}}}!").into(),
                hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
                header: "Key".to_owned(),
                prefix: String::new(),
                allow_http: false,
                metadata: BTreeMap::new(),
                version: 1,
                created_unix_ms: 0,
                updated_unix_ms: 0,
            };
            ((*name).to_owned(), secret)
        };
        let (name, value) = own.split_once(": ").unwrap_or(("key", own));
        let own = [("*.own.test".to_owned(), [(name.to_owned(), value.to_owned().into())].into())].into();
        let headers = headers_for(&secrets.iter().map(stored).collect(), &own, host, is_tls)?;
        Ok(headers.get("key").map(|value| value.expose().replace("${secrets.", "<").replace("}!", ">")))
    }

    #[test]
    fn a_secret_goes_only_to_its_hosts_and_only_over_tls() {
        let secrets: [(&str, &[&str]); 3] = [("a", &["a.b.test"]), ("free", &[]), ("z", &["*.b.test"])];
        assert_eq!(header(&secrets, "", "a.b.test", true), Ok(Some("<a>".to_owned())));
        assert_eq!(header(&secrets, "", "aa.b.test", true), Ok(Some("<z>".to_owned())));
        for (host, is_tls) in [("a.b.test", false), ("b.test", true), ("ab.test", true), ("a.b.test.evil", true)] {
            assert_eq!(header(&secrets, "", host, is_tls), Ok(None), "{host}");
        }
        let bound: [(&str, &[&str]); 1] = [("a", &["x.own.test"])];
        assert_eq!(header(&bound, "key: 1${secrets.a}", "x.own.test", true), Ok(Some("1<a>".to_owned())));
        header(&bound, "origin: ${secrets.a}", "x.own.test", true).unwrap_err();
        let filled = header(&secrets, "${x} ${e2b.secrets.free}:${secrets.free}", "x.own.test", true);
        assert_eq!(filled, Ok(Some("${x} <free>:<free>".to_owned())));
        for (own, is_tls) in
            [("${secrets.a}", true), ("${secrets.none}", true), ("${secrets.free", true), ("${secrets.free}", false)]
        {
            assert!(header(&secrets, own, "x.own.test", is_tls).is_err(), "{own}");
        }
    }
}
