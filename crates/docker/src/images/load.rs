//! Loads the archives of `docker save`, and imports archives of files.

use std::fs::File;
use std::sync::Arc;

use api::wire::BuildSource;
use dockerfile::Config;
use serde_json::json;

use super::history::Step;
use super::log::{failure, stream};
use super::record::{Image, check_platform, familiar, name_in, new_template_name};
use super::saved::{self, Entry, Saved};
use super::seal::Key;
use super::{builder, changes};
use crate::engine::Engine;
use crate::error::{Error, Result, blocking};
use crate::http::{self, Call, Response, Sink};
use crate::records::new_id;

pub(crate) async fn load(engine: &Arc<Engine>, mut call: Call) -> Result<Response> {
    let archive = call.archive().await?;

    // Clients expect the error for an invalid archive in the stream.
    let (response, sink) = http::streamed(http::JSON);
    let engine = Arc::clone(engine);
    tokio::spawn(async move {
        if let Err(error) = load_all(&engine, archive, &sink).await {
            // The client may have left.
            let _ = sink.line(&failure(&error)).await;
        }
    });
    Ok(response)
}

pub(crate) async fn import(engine: &Engine, mut call: Call) -> Result<Response> {
    // A client does not read a refusal before it has sent everything.
    let files = call.archive().await?;
    if call.value("fromSrc") != Some("-") {
        return Err(Error::unsupported("importing from a URL; use `curl URL | docker import -`"));
    }
    check_platform(&call)?;
    let name = name_in(&call, "repo")?;
    let settings = changes::apply(Config::default(), &call.values("changes"))?;
    let comment = format!("{:.1024}", call.value("message").unwrap_or("Imported from -"));

    let image = of_files(engine, files, settings).await?;

    let image = Image { history: vec![Step::now(String::new(), comment.clone())], comment, ..image };
    image.register(engine, name.as_slice()).await?;
    image.report(engine, "import", &image.id);

    // Clients read this as a stream of lines.
    let (response, sink) = http::streamed(http::JSON);
    sink.line(&json!({"status": format!("sha256:{}", image.id)})).await?;
    Ok(response)
}

/// Returns a new image with the files of a tar archive.
pub(crate) async fn of_files(engine: &Engine, files: File, settings: Config) -> Result<Image> {
    let config = json!({"architecture": "amd64", "os": "linux", "config": settings}).to_string();
    let packing = blocking(move || {
        let layer = 0..files.metadata()?.len();
        saved::of_one_image(config.as_bytes(), &files, std::slice::from_ref(&layer))
    });
    unpack(engine, new_id(), packing.await?, settings).await
}

async fn load_all(engine: &Engine, archive: File, sink: &Sink) -> Result<()> {
    let opening = blocking(move || {
        let saved = Saved::open(archive)?;
        Ok((saved.manifest()?, Arc::new(saved)))
    });
    let (manifest, saved) = opening.await?;
    let key = Key::find(engine).await?;

    for entry in manifest {
        let names = entry.repo_tags.iter().flatten().map(|name| familiar(name)).collect::<Result<Vec<_>>>()?;
        let image = load_one(engine, Arc::clone(&saved), entry, key.as_ref(), &names).await?;
        image.report(engine, "load", &image.id);

        if names.is_empty() {
            sink.line(&stream(&format!("Loaded image ID: sha256:{}\n", image.id))).await?;
        }
        for name in names {
            sink.line(&stream(&format!("Loaded image: {name}\n"))).await?;
        }
    }
    Ok(())
}

async fn load_one(engine: &Engine, saved: Arc<Saved>, entry: Entry, key: Option<&Key>, names: &[String]) -> Result<Image> {
    let reading = blocking(move || Ok((saved.image(&entry)?, entry, saved)));
    let (found, entry, saved) = reading.await?;

    let id = id_of(&entry, found.digest.as_deref(), key).unwrap_or_else(new_id);
    if let Some(known) = engine.records.get::<Image>(&id).await?
        && known.has_template(engine).await
        && known.add_names(engine, names).await?
    {
        return Ok(known.value);
    }

    let (archive, found) = blocking(move || Ok((saved.extract(&found)?, found))).await?;
    let image = unpack(engine, id, archive, found.settings).await?;
    image.with_provenance(&found.document).register(engine, names).await
}

/// Returns the ID of a saved image: its own if this cluster has saved it, and otherwise Docker's.
fn id_of(entry: &Entry, config_digest: Option<&str>, key: Option<&Key>) -> Option<String> {
    let digest = config_digest?;
    let is_sealed = |id: &&String| key.is_some_and(|key| entry.farfork_seal == Some(key.seal(id, digest)));
    Some(entry.farfork_id.as_ref().filter(is_sealed).map_or(digest, String::as_str).to_owned())
}

/// Has the cluster make the template of the one image in an archive.
async fn unpack(engine: &Engine, id: String, archive: File, settings: Config) -> Result<Image> {
    let request = builder::request(BuildSource::Archive(String::new()), Some(new_template_name()), engine.settings.size);
    let built = builder::run(engine, request, Some(Arc::new(archive)), drop).await?;
    Ok(Image::of_build(engine, id, &built, settings).await)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_keeps_an_id_only_with_the_content_that_was_sealed() {
        let [own, other]: [Key; 2] = serde_json::from_value(json!(["own", "other"])).unwrap();
        let sealed = |id: &str| Entry {
            farfork_id: Some(id.to_owned()),
            farfork_seal: Some(own.seal("id", "digest")),
            ..Entry::default()
        };

        for (entry, digest, key, expected) in [
            (sealed("id"), Some("digest"), Some(&own), Some("id")),
            (sealed("id"), Some("changed"), Some(&own), Some("changed")),
            (sealed("id"), Some("digest"), Some(&other), Some("digest")),
            (sealed("id"), Some("digest"), None, Some("digest")),
            (sealed("id"), None, Some(&own), None),
            (sealed("claimed"), Some("digest"), Some(&own), Some("digest")),
            (Entry::default(), Some("digest"), Some(&own), Some("digest")),
        ] {
            assert_eq!(id_of(&entry, digest, key).as_deref(), expected);
        }
    }
}
