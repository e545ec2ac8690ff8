//! Writes images as an archive that `docker load` reads. Each image has one layer, with the files of its disk.

use std::collections::BTreeSet;
use std::io::Seek;
use std::sync::Arc;

use agent::build::BuildRequest;
use serde_json::json;

use super::record::{Image, Tag, familiar, find, has_version, repository_of};
use super::saved::{self, Entry, MANIFEST};
use super::seal::Key;
use super::{disk, history};
use crate::engine::Engine;
use crate::error::{Error, Result, blocking};
use crate::http::{self, Response, Sink, TAR};
use crate::{archives, times};

/// Size of a block of a tar archive. Two empty ones end it.
const BLOCK_BYTES: usize = 512;

/// An image with the tags that the archive gives it.
struct Wanted {
    image: Image,
    tags: BTreeSet<String>,
}

pub(crate) async fn save(engine: &Arc<Engine>, names: &[&str]) -> Result<Response> {
    let wanted = resolve(engine, names).await?;
    let key = Key::find_or_create(engine).await?;

    let (response, sink) = http::streamed(TAR);
    let engine = Arc::clone(engine);
    tokio::spawn(async move {
        if let Err(error) = send_archive(&engine, wanted, &key, &sink).await {
            // The client only sees that the archive is incomplete.
            (engine.settings.warn)(&format!("cannot save an image: {error}"));
            sink.abort(&error).await;
        }
    });
    Ok(response)
}

/// Finds the images of these names. A repository stands for all of its tags.
async fn resolve(engine: &Engine, names: &[&str]) -> Result<Vec<Wanted>> {
    let tags = engine.records.list::<Tag>("").await?;
    let mut expanded = Vec::new();
    for given in names {
        let latest = familiar(given).ok().filter(|_| !has_version(given));
        let is_of_repository = |name: &&String| latest.as_deref().map(repository_of) == Some(repository_of(name));
        let all: Vec<String> = tags.iter().map(|tag| &tag.key).filter(is_of_repository).cloned().collect();
        expanded.extend(if all.is_empty() { vec![(*given).to_owned()] } else { all });
    }

    let mut wanted: Vec<Wanted> = Vec::new();
    for name in expanded {
        let (image, tag) = find(engine, &name).await?;
        let tag = tag.map(|tag| tag.key).filter(|name| !name.contains('@'));
        match wanted.iter_mut().find(|known| known.image.id == image.id) {
            Some(known) => known.tags.extend(tag),
            None => wanted.push(Wanted { image: image.value, tags: tag.into_iter().collect() }),
        }
    }
    if wanted.is_empty() { Err(Error::invalid("no image was named")) } else { Ok(wanted) }
}

async fn send_archive(engine: &Engine, wanted: Vec<Wanted>, key: &Key, sink: &Sink) -> Result<()> {
    let mut manifest = Vec::new();
    let mut sent = BTreeSet::new();
    for Wanted { image, tags } in wanted {
        // A layer's name and header need its hash and its size, so it is kept in a file first.
        let mut layer = disk::of_image(engine, &image, BuildRequest::PackDisk, archives::BYTES_MAX).await?;
        let hashing = blocking(move || {
            layer.rewind()?;
            Ok((rootfs::sha256(&layer)?, layer))
        });
        let (layer_digest, layer) = hashing.await?;

        let layer_name = format!("{layer_digest}.tar");
        if sent.insert(layer_name.clone()) {
            let size = layer.metadata()?.len();
            sink.send(saved::header(&layer_name, size)?.as_bytes().to_vec()).await?;
            sink.file(layer).await?;
            send_padding(sink, size).await?;
        }

        let config = config_of(&image, &layer_digest);
        let config_digest = rootfs::sha256(config.as_bytes())?;
        let config_name = format!("{config_digest}.json");
        if sent.insert(config_name.clone()) {
            send_member(sink, &config_name, config.into_bytes()).await?;
        }

        image.report(engine, "save", &image.id);
        manifest.push(Entry {
            config: config_name,
            repo_tags: (!tags.is_empty()).then(|| tags.into_iter().collect()),
            layers: Some(vec![layer_name]),
            farfork_seal: Some(key.seal(&image.id, &config_digest)),
            farfork_id: Some(image.id),
        });
    }

    send_member(sink, MANIFEST, serde_json::to_vec(&manifest).expect("a manifest is plain data")).await?;
    sink.send(vec![0; 2 * BLOCK_BYTES]).await
}

fn config_of(image: &Image, layer_digest: &str) -> String {
    let config = json!({
        "architecture": "amd64", "os": "linux", "created": times::text(image.created_ns), "author": image.author,
        "comment": image.comment, "config": image.config, "history": history::for_config(&image.history),
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{layer_digest}")]},
    });
    config.to_string()
}

async fn send_member(sink: &Sink, name: &str, content: Vec<u8>) -> Result<()> {
    let size = content.len() as u64;
    sink.send(saved::header(name, size)?.as_bytes().to_vec()).await?;
    sink.send(content).await?;
    send_padding(sink, size).await
}

/// Fills the last block of a member of this size.
async fn send_padding(sink: &Sink, size: u64) -> Result<()> {
    match usize::try_from(size % BLOCK_BYTES as u64).expect("it is less than a block") {
        0 => Ok(()),
        used => sink.send(vec![0; BLOCK_BYTES - used]).await,
    }
}
