//! Status of this node: its machines, its images and its metrics.

use std::collections::HashMap;

use api::Caller;
use api::wire::{CountsAnswer, HostImageCounts, ImageHere, Memory, NetworkAnswer, NodeAnswer, NodeFactsAnswer, Pool, cpu_kind};
use control::state::{Counts, Life};
use membership::OperationError;
use node::engine::Residency;
use node::metrics::{self, Totals};
use node::service::ImageView;
use node::{Network, Service};
use types::profile::CpuidEntry;
use types::{Digest, ImageId};

use super::Nodes;

impl Nodes {
    /// Returns the state of this node.
    ///
    /// # Errors
    /// [`OperationError`] if the node is overloaded or stopping.
    pub async fn node_status(&self, caller: &Caller) -> Result<NodeAnswer, OperationError> {
        let facts = |service: &Service| {
            Ok((service.pool(), service.counts(), memory(service), service.network().ok().map(network), service.cpu()))
        };
        let (pool, counts, memory, network, cpu) = self.local.host().run_read_only(facts).await?;
        let pool = pool.iter().map(|facts| Pool {
            memory_bytes: facts.class.memory().bytes(),
            vcpus: facts.class.vcpu_count(),
            ready: facts.ready,
            building: facts.building,
            spare_children: facts.spare_children,
            wanted: facts.wanted,
        });
        Ok(NodeAnswer {
            node: *self.local.id().as_uuid(),
            version: self.local.version().to_owned(),
            pid: std::process::id(),
            uptime_ms: self.uptime_ms(),
            caller: caller.who.to_string(),
            network,
            memory,
            pool: pool.collect(),
            counts: CountsAnswer {
                running: counts.running as u64,
                ended: counts.ended as u64,
                images: counts.images as u64,
                is_resuming: self.local.is_resuming(),
            },
            cpu: Some((&cpu).into()),
        })
    }

    /// Returns the metrics of this node in the Prometheus text format.
    ///
    /// # Errors
    /// [`OperationError`] if the node is overloaded or stopping.
    pub async fn metrics(&self) -> Result<String, OperationError> {
        if let Ok(member) = self.local.member() {
            // A partitioned leader notices that it has no quorum only when it contacts the other voters.
            let has_quorum = member.read().await.is_ok();
            let state = member.consensus.stale();
            let count = |life: Life| state.nodes.values().filter(|node| node.life == life).count();
            metrics::cluster([Life::Up, Life::Suspect, Life::Lost].map(count), has_quorum);
            metrics::nodes_needed(control::place::nodes_needed(&state), control::place::workers_wanted(&state));
            let running = || state.jobs.running().map(|(_, job)| job);
            let sum = |count: fn(Counts) -> u32| running().map(|job| count(job.tasks.counts()) as usize).sum::<usize>();
            metrics::jobs(running().count(), sum(|counts| counts.waiting), sum(|counts| counts.placed));
        }
        let text = self.local.host().run_read_only(|service| {
            metrics::cpu(cpu_kind(&service.cpu()));
            Ok(metrics::render(service.counts(), service.images().remote_image_counts(), &service.pool()))
        });
        Ok(text.await?)
    }

    /// Returns the status of this node's machines and images, limited to the images that the caller may see.
    pub(crate) async fn local_facts(&self, caller: &Caller) -> Result<NodeFactsAnswer, OperationError> {
        let drain_waits_for = self.drain_waits_for(caller);
        let caller = caller.clone();
        let reading = self.local.host().run_read_only(move |service: &Service| {
            let (mut images, running) = service.images_and_running();
            images.retain(|view| caller.sees(&view.image.facts.tenant));
            let disk = rustix::fs::statvfs(service.images().store().path()).ok();
            Ok((images, running, service.images().remote_image_counts(), service.cpu(), disk))
        });
        let (images, running, host_images, cpu, disk) = reading.await?;
        let Totals { forks, fetched_bytes, served_bytes } = Totals::now();
        Ok(NodeFactsAnswer {
            node: self.local.id(),
            name: self.local.member().ok().map(|member| member.name().to_string()),
            version: self.local.version().to_owned(),
            uptime_ms: self.uptime_ms(),
            running: running.values().sum(),
            forks,
            wire_bytes: fetched_bytes,
            served_bytes,
            host_images: HostImageCounts {
                arriving: host_images.arriving as u64,
                settled: host_images.settled as u64,
                failed: host_images.failed as u64,
            },
            cores: node::cores::count() as u64,
            busy_cpu_millis: self.local.service().machines().load().busy_millis,
            disk_total_bytes: disk.as_ref().map(|disk| disk.f_blocks.saturating_mul(disk.f_frsize)),
            disk_free_bytes: disk.as_ref().map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize)),
            memory: memory(self.local.service()),
            images: images.iter().map(|view| image(view, &running)).collect(),
            cpu: Some((&cpu).into()),
            drain_waits_for,
        })
    }

    fn uptime_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the CPUID table of images with these CPU features, if this node has or had such an image.
    ///
    /// # Errors
    /// [`OperationError`] if the node is overloaded or stopping.
    pub async fn cpuid_table(&self, features: Digest) -> Result<Option<Vec<CpuidEntry>>, OperationError> {
        Ok(self.local.host().run_read_only(move |service| Ok(service.cpuid_entries(features))).await?)
    }
}

fn image(view: &ImageView, running: &HashMap<ImageId, u64>) -> ImageHere {
    let facts = &view.image.facts;
    ImageHere {
        image: facts.digest.map_or_else(|| facts.id.to_string(), |digest| digest.to_string()),
        id: Some(facts.id.to_string()),
        tenant: facts.tenant.to_string(),
        name: view.image.name.as_ref().map(ToString::to_string),
        settled_percent: view.residency.as_ref().map(Residency::settled_percent),
        running: running.get(&facts.id).copied().unwrap_or_default(),
    }
}

fn network(network: &Network) -> NetworkAnswer {
    NetworkAnswer {
        listening: network.listening.map(|address| address.to_string()),
        advertise: network.advertise.as_ref().map(ToString::to_string),
    }
}

fn memory(service: &Service) -> Memory {
    let measured = service.machines().memory_use();
    Memory {
        total_bytes: node::total_memory(),
        available_bytes: node::available_memory().ok(),
        used_bytes: Some(measured.used_bytes),
        limit_bytes: measured.limit_bytes,
    }
}
