//! Representation of a machine as an SDK's sandbox.

use std::collections::BTreeMap;

use api::wire::Egress;
use axum::http::StatusCode;
use jiff::Timestamp;
use machines::fork::wants_internet;
use machines::locator::Found;
use node::settings::Record;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use types::{Digest, MachineId, NodeId};
use uuid::Uuid;

use crate::access::token;
use crate::{Origin, Refusal};

/// Label that holds a machine's [`Settings`]. Its other labels are the sandbox's metadata.
pub(crate) const SETTINGS: &str = api::rules::E2B_LABEL;
/// Version of E2B's in-sandbox daemon (envd) whose features the gateway provides. SDKs choose their requests by it.
pub(crate) const ENVD_VERSION: &str = "0.6.4";
/// Expiry time reported for a machine with an unlimited lifetime: the year 2200.
const NEVER_MS: u64 = 7_258_118_400_000;
/// Default lifetime of a sandbox, in seconds.
pub(crate) const DEFAULT_LIFETIME_S: u32 = 300;
/// Message for a sandbox that requests internet access but has no network.
pub(crate) const NO_NETWORK: &str =
    "the sandbox has no network: that needs a node with --guest-router or --guest-nat, and a template that has a network card";
/// Describes, for an "unsupported" error, the feature that an SDK requests with `memory: false`.
pub(crate) const WITHOUT_MEMORY: &str = "keeping a sandbox's disk without its memory, or booting from it";

/// Per-machine settings that only E2B's SDKs set. A machine that was not created through an SDK has the defaults, so its ports
/// are not public.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    pub(crate) template: String,
    /// Whether the sandbox's ports can be reached without a token.
    pub(crate) is_public: bool,
    /// Whether traffic resumes the sandbox if it is paused.
    pub(crate) resumes: bool,
    /// `Host` header for requests to the sandbox's ports. `${PORT}` in it is replaced with the port number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) host: Option<String>,
}

#[derive(Clone, Debug)]
pub(crate) struct Sandbox {
    pub(crate) record: Record,
    /// Node that runs the sandbox; `None` if it is paused.
    pub(crate) node: Option<NodeId>,
    pub(crate) settings: Settings,
}

impl From<Found> for Sandbox {
    fn from(Found { record, node }: Found) -> Self {
        let settings = record.terms.labels.get(SETTINGS).and_then(|text| serde_json::from_str(text).ok());
        Self { settings: settings.unwrap_or_default(), record, node }
    }
}

impl Sandbox {
    pub(crate) fn id(&self) -> String {
        id_text(self.record.id)
    }

    /// Returns a user's token for running programs and accessing files.
    pub(crate) fn access_token(&self, credential: Digest) -> String {
        token("farfork e2b access token", &self.record.secret, credential)
    }

    /// Returns a user's token for ports that are not public.
    pub(crate) fn traffic_token(&self, credential: Digest) -> String {
        token("farfork e2b traffic token", &self.record.secret, credential)
    }

    pub(crate) fn state(&self) -> &'static str {
        if self.node.is_some() { "running" } else { "paused" }
    }

    /// Returns whether the sandbox wants the internet but has no network.
    pub(crate) fn lacks_internet(&self) -> bool {
        !self.record.is_connected && self.record.terms.egress.as_ref().is_some_and(wants_internet)
    }

    /// Describes the sandbox without its tokens, for any user of its tenant.
    pub(crate) fn described(&self) -> Value {
        let Record { terms, .. } = &self.record;
        let metadata: BTreeMap<_, _> = terms.own_labels().filter(|(name, _)| *name != SETTINGS).collect();
        let Egress { allow, deny, .. } = terms.egress.clone().unwrap_or_default();
        json!({
            "sandboxID": self.id(),
            "templateID": self.settings.template,
            "alias": self.settings.template,
            "clientID": "farfork",
            "envdVersion": ENVD_VERSION,
            "state": self.state(),
            "startedAt": date(self.record.created_unix_ms),
            "endAt": date(self.record.ends_unix_ms.unwrap_or(NEVER_MS)),
            "cpuCount": self.record.vcpus,
            "memoryMB": self.record.memory_bytes >> 20,
            "diskSizeMB": self.record.disk_bytes.unwrap_or(0) >> 20,
            "metadata": metadata,
            "lifecycle": { "autoResume": self.settings.resumes, "onTimeout": terms.at_end },
            "allowInternetAccess": self.record.is_connected && !deny.iter().any(|range| range == Egress::ALL),
            "network": { "allowOut": allow, "denyOut": deny, "allowPublicTraffic": self.settings.is_public },
            "volumeMounts": Vec::from_iter(terms.volumes.iter().map(|mount| json!({ "name": crate::volumes::bare(&mount.name), "path": mount.path }))),
            "pausedRetentionSeconds": null,
            "expiresAt": null,
        })
    }

    /// Describes the sandbox with its tokens, for a caller who may use it.
    pub(crate) fn with_tokens(&self, origin: &Origin) -> Value {
        let mut all = self.described();
        all["domain"] = origin.domain.clone().into();
        all["envdAccessToken"] = origin.credential.map(|credential| self.access_token(credential)).into();
        let headers = self.record.terms.egress.iter().flat_map(|egress| &egress.headers);
        for (host, headers) in headers {
            all["network"]["rules"][host] = json!([{ "transform": { "headers": headers } }]);
        }
        all["trafficAccessToken"] = origin.credential.map(|credential| self.traffic_token(credential)).into();
        all
    }
}

/// Formats an ID without dashes, since host names are split at dashes.
pub(crate) fn id_text(id: MachineId) -> String {
    id.as_uuid().simple().to_string()
}

pub(crate) fn id_of(text: &str) -> Option<MachineId> {
    Uuid::try_parse(text).ok().map(MachineId::from_uuid)
}

/// Compares secrets in constant time.
pub(crate) fn secrets_equal(one: &str, other: &str) -> bool {
    blake3::hash(one.as_bytes()) == blake3::hash(other.as_bytes())
}

/// Converts an SDK's timeout in seconds to a machine lifetime in milliseconds. A timeout of 0 makes the sandbox expire
/// immediately.
pub(crate) fn lifetime_ms(seconds: u32) -> u64 {
    (u64::from(seconds) * 1000).max(1)
}

pub(crate) fn date(unix_ms: u64) -> String {
    exact_date(i128::from(unix_ms) * 1_000_000)
}

/// The Unix time at which the year 1 begins. RFC 3339 has no earlier ones.
const FIRST_SECOND: i64 = -62_135_596_800;

/// Formats a Unix time in nanoseconds as RFC 3339. Times that are out of range become 1970.
pub(crate) fn exact_date(unix_ns: i128) -> String {
    Timestamp::from_nanosecond(unix_ns)
        .ok()
        .filter(|at| at.as_second() >= FIRST_SECOND)
        .unwrap_or(Timestamp::UNIX_EPOCH)
        .to_string()
}

pub(crate) fn unix_ms_of(date: &str) -> Option<u64> {
    Some(date.parse::<Timestamp>().ok()?.as_millisecond().try_into().unwrap_or(0))
}

/// Refuses with 409 if the sandbox is paused.
pub(crate) fn check_running(sandbox: &Sandbox) -> Result<(), Refusal> {
    let paused = || Refusal::new(StatusCode::CONFLICT, format!("sandbox {} is paused", sandbox.id()));
    sandbox.node.map(drop).ok_or_else(paused)
}
