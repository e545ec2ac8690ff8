//! Fetches the scattered changes of an image before it is opened: see [`Delta`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use pages::client::{Link, ReceivedExtent};
use pages::transfer::{ExtentId, Urgency};
use pages::wire::{Content, EXTENTS_MAX, ExtentsRequest, LeaseToken, Wanted};
use types::{Digest, EXTENT_LEN};
use vm::host_image::{Delta, Patched};
use vm::image::Image;

use super::base::Originals;
use super::request::apply_patch;
use crate::metrics::{self, PageBytes};

const REQUESTS_IN_FLIGHT: usize = 16;
/// Time after which the image is opened without its changes, which are then fetched on demand.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The source of the changes.
pub(super) struct Holder<'a> {
    pub(super) link: &'a Link,
    pub(super) lease: &'a LeaseToken,
    pub(super) image: Digest,
}

/// Fetches all changes as patches against `base`. Returns the image's RAM, and the bytes that were received.
pub(super) async fn fetch(holder: &Holder<'_>, base: &Arc<Image>, delta: Delta) -> io::Result<(Patched, u64)> {
    let to_id = |(region, extent)| ExtentId { region: u8::try_from(region).expect("a head has at most 8 regions"), extent };
    let missing: Vec<ExtentId> = delta.missing().into_iter().map(to_id).collect();
    let delta = Arc::new(delta);

    let batches = futures_util::stream::iter(missing.chunks(EXTENTS_MAX));
    let requests = batches.map(|extents| fetch_some(holder, base, &delta, extents)).buffer_unordered(REQUESTS_IN_FLIGHT);
    let all = requests.try_fold(0, |total, bytes| std::future::ready(Ok(total + bytes)));
    let wire_bytes = tokio::time::timeout(TIMEOUT, all).await??;

    let delta = Arc::into_inner(delta).expect("all requests have ended");
    let patched = tokio::task::spawn_blocking(|| delta.finish()).await??;
    Ok((patched, wire_bytes))
}

async fn fetch_some(holder: &Holder<'_>, base: &Arc<Image>, delta: &Arc<Delta>, extents: &[ExtentId]) -> io::Result<u64> {
    let extents = Wanted::new(extents.to_vec()).expect("a request has room for them");
    let request = ExtentsRequest {
        lease: holder.lease.clone(),
        image: holder.image,
        urgency: Urgency::Replay,
        extents,
        may_compress: false,
    };
    let mut received: Vec<ReceivedExtent> = Vec::new();
    let answered = holder.link.extents_or_patches(&request, base.digest(), TIMEOUT, |extent| received.push(extent)).await;
    answered.map_err(io::Error::other)?;

    let wire_bytes = received.iter().map(|extent| extent.wire_bytes as u64).sum();
    metrics::page_bytes(PageBytes::Replay, wire_bytes);

    let originals = Originals::Resident(Arc::clone(base));
    let delta = Arc::clone(delta);
    let add_all = move || received.into_iter().try_for_each(|extent| add(&delta, apply_patch(extent, Some(&originals))));
    tokio::task::spawn_blocking(add_all).await??;
    Ok(wire_bytes)
}

fn add(delta: &Delta, ReceivedExtent { id, content, .. }: ReceivedExtent) -> io::Result<()> {
    let region = usize::from(id.region);
    match content {
        Content::Data(bytes) => delta.add(region, id.extent, &bytes),
        Content::Zero => delta.add(region, id.extent, &vec![0; EXTENT_LEN]),
        Content::Absent | Content::Patch(_) => Err(io::Error::other(format!("the holder has not sent extent {id}"))),
    }
}
