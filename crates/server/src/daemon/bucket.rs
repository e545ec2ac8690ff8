//! Connects the node's store to its bucket.

use ::bucket::{Bucket, BucketUrl, Settings};
use ::node::engine::{EngineError, ErrorKind};

use super::error::StartError;
use crate::app::App;

/// Makes a bucket the node's durable tier. This sends no request, so the node starts even if the bucket is down.
pub(super) fn attach(url: Option<&BucketUrl>, app: &App, is_member: bool) -> Result<(), StartError> {
    let Some(url) = url else { return Ok(()) };
    let bucket = Bucket::open(&Settings::from_env(url.clone())).map_err(|error| EngineError {
        kind: ErrorKind::Store,
        message: error.to_string(),
        remedy: error.remedy().to_owned(),
    })?;
    if is_member {
        tracing::info!(%url, "using a bucket as the durable tier");
    } else {
        tracing::warn!(remedy = "create a cluster: farfork cluster init", "--store-bucket uploads nothing outside a cluster");
    }
    app.services().bucket.use_bucket(bucket);
    Ok(())
}
