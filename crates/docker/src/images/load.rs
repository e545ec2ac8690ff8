//! Loads the archives of `docker save`, by building each image from one archive of its files.

use std::fs::File;
use std::io::Seek;
use std::sync::Arc;

use api::wire::DockerfileSource;

use super::layers::{self, Saved};
use super::record::{Image, familiar};
use super::{build, pull};
use crate::archives;
use crate::engine::Engine;
use crate::error::{Result, blocking};
use crate::http::{self, Call, Response, Sink};

const DOCKERFILE: &str = "FROM scratch\nADD files.tar /\n";

pub(crate) async fn load(engine: &Arc<Engine>, mut call: Call) -> Result<Response> {
    let archive = call.archive().await?;
    let (images, archive) = blocking(move || Ok((layers::manifest(&archive)?, Arc::new(archive)))).await?;
    let ((response, sink), engine) = (http::streamed(http::JSON), Arc::clone(engine));
    tokio::spawn(async move {
        for saved in images {
            if let Err(error) = load_one(&engine, Arc::clone(&archive), saved, &sink).await {
                return sink.line(&pull::failure(&error)).await;
            }
        }
        Ok(())
    });
    Ok(response)
}

async fn load_one(engine: &Engine, archive: Arc<File>, saved: Saved, sink: &Sink) -> Result<()> {
    let names = saved.repo_tags.iter().flatten().map(|name| familiar(name)).collect::<Result<Vec<_>>>()?;
    let reading = blocking(move || {
        let (config, mut files) = (saved.config(&archive)?, saved.flatten(&archive)?);
        files.rewind()?;
        Ok((config, archives::write(|builder| Ok(builder.append_file("files.tar", &mut files)?))?))
    });
    let (config, context) = reading.await?;
    let request = build::named(engine, DockerfileSource { text: DOCKERFILE.to_owned(), ..DockerfileSource::default() });
    let built = build::run(engine, &request, context, None).await?;
    let image = Image::new(engine, built.template, &built.digest, engine.settings.size, config).await;
    image.save(engine, &names).await?;
    if names.is_empty() {
        sink.line(&build::stream(format!("Loaded image ID: sha256:{}\n", image.id))).await?;
    }
    for name in names {
        sink.line(&build::stream(format!("Loaded image: {name}\n"))).await?;
    }
    Ok(())
}
