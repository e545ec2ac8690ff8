//! The templates that containers are forked from. Each is made by booting the disk of the image's own template, so it has the
//! image's files.

use std::sync::Arc;

use api::ErrorCode;
use api::wire::BuildSource;
use dockerfile::Config;
use hyper::StatusCode;

use super::builder;
use super::record::{Image, Tag, new_pulled_name, new_template_name};
use crate::engine::{Engine, Size};
use crate::error::{Error, Result};
use crate::records::new_id;

/// Returns the template for a container of this size. The cluster boots another size, or an image of an earlier release, once.
pub(crate) async fn template_for(engine: &Engine, image: &Image, size: Size) -> Result<String> {
    let image = &migrated(engine, image).await?;
    if size == image.size && agent::Capabilities::of(image.agent_revision).confinement {
        return Ok(image.template.clone());
    }

    let request = builder::request(BuildSource::Template(image.template.clone()), None, size);
    match builder::run(engine, request, None, drop).await {
        Err(error) if error.is(ErrorCode::UnknownTemplate) => Err(forget_if_expired(engine, image).await),
        built => Ok(built?.template),
    }
}

/// Gives all images that an earlier release has pulled templates of their own, which are part of backups.
pub(crate) async fn migrate(engine: Arc<Engine>) {
    // An image's next use repeats what fails here, and reports the failure.
    for image in engine.records.list::<Image>("").await.unwrap_or_default() {
        if let Err(error) = migrated(&engine, &image).await
            && error.status == StatusCode::NOT_FOUND
        {
            (engine.settings.warn)(&error.message);
        }
    }
}

/// Returns an image that owns its template.
pub(super) async fn migrated(engine: &Engine, image: &Image) -> Result<Image> {
    let Some(name) = &image.pulled_as else { return Ok(image.clone()) };

    let request = builder::request(BuildSource::Template(image.template.clone()), Some(new_pulled_name()), image.size);
    let built = match builder::run(engine, request, None, drop).await {
        Ok(built) => built,
        Err(error) if error.is(ErrorCode::UnknownTemplate) => return Err(forget_if_expired(engine, image).await),
        Err(error) => return Err(error),
    };

    let owner = Image {
        template: built.template,
        digest: built.digest,
        agent_revision: built.agent_revision.unwrap_or(0),
        pulled_as: None,
        sources: vec![name.clone()],
        ..image.clone()
    };
    owner.register(engine, &[]).await
}

/// Returns a new image with the disk of a snapshot, which has this size. The boot drops the snapshot's memory, and with it
/// /dev/shm and the state of the kernel.
pub(crate) async fn of_snapshot(engine: &Engine, snapshot: String, size: Size, config: Config) -> Result<Image> {
    let request = builder::request(BuildSource::Template(snapshot.clone()), Some(new_template_name()), engine.settings.size);
    let unbooted = Image::new(engine, new_id(), snapshot, size, config).await;
    let booted = builder::run(engine, request, None, drop).await;

    unbooted.discard_template(engine).await;
    Ok(Image::of_build(engine, unbooted.id, &booted?, unbooted.config).await)
}

/// Returns the error for an image without a template. If that has expired from the build cache, the image is removed, so that
/// clients pull it again. It gets another ID, since its name may stand for other files by now.
async fn forget_if_expired(engine: &Engine, image: &Image) -> Error {
    let forgetting = async {
        let record = engine.records.get::<Image>(&image.id).await?;
        let Some(record) = record.filter(|record| record.pulled_as.is_some() && record.template == image.template) else {
            return Ok(());
        };

        let tags = engine.records.list::<Tag>("").await?;
        let mut changes = vec![record.remove()];
        changes.extend(tags.iter().filter(|tag| tag.0 == image.id).map(|tag| tag.remove()));
        engine.records.commit(changes).await.map(drop)
    };

    let name = image.pulled_as.as_deref().unwrap_or(&image.id);
    let missing = || Error::not_found(format!("No such image: {name}: its template is gone; pull, load or build it again"));
    forgetting.await.err().unwrap_or_else(missing)
}
