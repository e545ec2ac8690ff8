//! Opens a node's engine, its network to other nodes, and its membership files.

use std::collections::BTreeMap;
use std::sync::Arc;

use ::node::engine::EngineError;
use ::node::offer::ImageServer;
use ::node::quic::{self, Credentials, Listener};
use ::node::{DataDirectory, Engine, Network, kvm};
use api::wire::cpu_kind;
use builds::Builds;
use control::place;
use control::state::node::{VERSION, portable_label};
use control::state::{Resources, format};
use coordinator::startup::MemberParts;
use membership::LateServices;
use membership::files::Member;

use super::error::StartError;
use super::settings::Settings;

/// The components of a node after they have been opened, but before they serve requests.
pub(super) struct Parts {
    pub(super) engine: Arc<dyn Engine>,
    /// Trusted nodes, and connections to them.
    pub(super) network: Network,
    pub(super) listener: Listener,
    /// The components for cluster membership, or `None` if the node belongs to no cluster.
    pub(super) cluster: Option<MemberParts>,
}

/// Opens all parts. Must be called within the node's runtime.
pub(super) fn open(settings: &Settings, data: &DataDirectory) -> Result<Parts, StartError> {
    let member = Member::open(data)?;
    if member.is_some() && settings.network.listen.is_none() {
        return Err(StartError::NotListening { data: data.path().to_owned() });
    }
    let credentials = Credentials::open(data, member.as_ref().map(|member| &member.root))?;
    let (engine, offers) = open_engine(settings, data, &credentials)?;
    let late = LateServices::default();
    let services = member.as_ref().map(|member| late.services(member.sealed.is_some())).unwrap_or_default();
    let (network, client, listener) = quic::open(&settings.network, data, &credentials, &offers, services)?;
    let Credentials { identity, trust } = credentials;
    let cluster = match member {
        Some(member) => {
            let settings = membership::Settings {
                address: network.advertised()?.first().copied().expect("a node that listens advertises an address"),
                passphrase_file: settings.passphrase_file.clone().ok_or(StartError::NoPassphrasePath)?,
                labels: labels(settings, &*engine),
                timing: settings.timing,
                voters: settings.voters.clone(),
                join_secret_file: settings.join_secret_file.clone(),
                template_copies: settings.template_copies,
            };
            Some(MemberParts { member, services: late, identity, trust, client, offers, settings })
        }
        None => None,
    };
    Ok(Parts { engine, network, listener, cluster })
}

fn open_engine(
    settings: &Settings,
    data: &DataDirectory,
    credentials: &Credentials,
) -> Result<(Arc<dyn Engine>, Arc<ImageServer>), EngineError> {
    #[cfg(feature = "testing")]
    if let Some(options) = &settings.fake_engine {
        return ::node::fake::FakeEngine::start(options.clone(), data, credentials);
    }
    kvm::open(data, settings.cpu, settings.preparation, &settings.network, &settings.storage, credentials)
}

/// Returns the resources that machines may use on this host or in this container: all CPUs, and `memory_bytes` or else 90 % of its memory.
#[must_use]
pub fn capacity(memory_bytes: Option<u64>) -> Resources {
    const MACHINES_MAX: u64 = 10_000;
    /// Memory of a container that is left for the node's own process and its idle workers.
    const NODE_BYTES: u64 = 512 << 20;
    let of_container = vm::host::memory_limit().map_or(u64::MAX, |limit| limit - NODE_BYTES.min(limit / 2));
    let usual = (vm::host::total_memory() / 10 * 9).min(of_container);
    let cpus = ::node::cores::count() as u64;
    Resources { memory_bytes: memory_bytes.unwrap_or(usual), cpu_millis: cpus * 1000, machines: MACHINES_MAX }
}

/// Returns the configured labels, together with those that describe this version and its engine.
fn labels(settings: &Settings, engine: &dyn Engine) -> BTreeMap<String, String> {
    let mut labels: BTreeMap<_, _> = settings.labels.iter().cloned().collect();
    labels.insert(VERSION.to_owned(), crate::VERSION.to_owned());
    labels.insert(format::LOG_FORMAT.to_owned(), format::NEWEST.to_string());
    if settings.vcpu_millis > 1 {
        labels.insert(place::VCPU_MILLIS.to_owned(), settings.vcpu_millis.to_string());
    }
    labels.extend(membership::labels::of_node(engine));
    if can_build(settings, engine) {
        labels.extend([membership::labels::label(membership::labels::BUILDS)]);
    }
    labels.entry(place::CPU.to_owned()).or_insert_with(|| cpu_kind(&engine.cpu()).to_owned());
    if let Some(portable) = engine.host().and_then(vm::Host::portable_cpu) {
        labels.entry(place::PORTABLE_CPU.to_owned()).or_insert_with(|| portable_label(portable));
    }
    labels
}

fn can_build(settings: &Settings, engine: &dyn Engine) -> bool {
    if engine.host().is_none() {
        return false;
    }

    let has_files = Builds::has_guest_files(&settings.guests);
    if !has_files {
        tracing::warn!(
            directory = %settings.guests.display(),
            remedy = "install farfork-guests or set FARFORK_GUESTS, then restart the node",
            "the guest files are missing: this node leaves builds to others"
        );
    }
    has_files
}
