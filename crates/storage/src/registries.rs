//! Pushing templates to container registries, and pulling them. Transfers take no slot of the node's queues, since they wait
//! for the network.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::wire::{PullRequest, Pulling, PushAnswer, PushRequest, RegistryCredentials, TemplateContent};
use api::{Caller, ErrorCode};
use artifact::{ArtifactError, CredentialSource, Credentials, PublicKey, Pulls, PushOptions, Reference, Reuse, Signature};
use membership::peers::{self, Call};
use membership::{ClusterError, LocalNode, Membership, OperationError};
use node::engine::{EngineError, ErrorKind};
use node::volumes::mounted_versions;
use node::{NodeError, Service};
use store::{Store, StoreError, StoredImage};
use tenants::quotas::Quotas;
use tokio::sync::Semaphore;
use types::{EXTENT_SIZE, FullName};

use crate::import::Importer;
use crate::templates::Templates;

/// Maximum number of concurrent pushes, each of which keeps a few packs in memory. Further ones wait.
const PUSHES_MAX: usize = 4;

/// Transfers to and from registries.
#[derive(derive_new::new)]
pub struct Registries {
    local: Arc<LocalNode>,
    quotas: Arc<Quotas>,
    templates: Arc<Templates>,
    importer: Arc<Importer>,
    /// Set at startup, unless the engine is a fake.
    #[new(default)]
    pulls: OnceLock<Arc<Pulls>>,
    #[new(value = "Arc::new(Semaphore::new(PUSHES_MAX))")]
    pushes: Arc<Semaphore>,
}

impl Registries {
    /// Enables pushes and pulls, and resumes the incomplete pulls with the registry credentials of the node's user. If `keys` is
    /// not empty, a pull needs a signature from one of them. Call this once, before any template is forked.
    pub fn start_transfers(&self, keys: Vec<PublicKey>) {
        self.pulls.get_or_init(|| Pulls::start(self.local.store(), keys, &CredentialSource::of_user()));
    }

    /// Pushes a template. If this node lacks it and the request was not forwarded, a node that has it does the push.
    ///
    /// # Errors
    /// [`OperationError`] if the request is invalid, the template is not found or cannot be read, or the registry fails.
    pub async fn push_template(
        &self,
        caller: &Caller,
        name: &FullName,
        request: PushRequest,
        is_forwarded: bool,
    ) -> Result<PushAnswer, OperationError> {
        let to = Reference::from_url(&request.to).map_err(failed)?;
        let signatures: Result<Vec<Signature>, _> = request.signatures.iter().map(|text| text.parse::<Signature>()).collect();
        let signatures = signatures.map_err(|error| OperationError::Invalid(error.to_string()))?;
        let reuse = match &request.bases {
            Some(tags) => {
                let bases: Option<Vec<Reference>> = tags.iter().map(|tag| to.with_version(tag)).collect();
                Reuse::Only(bases.ok_or_else(|| OperationError::Invalid("a base must be a tag or a digest".to_owned()))?)
            }
            None => Reuse::Related,
        };
        let (store, _) = self.store_and_pulls()?;
        if store.entry(name).is_none() {
            return self.call_holder(name, peers::push_template(name, &request).by(caller), is_forwarded).await;
        }
        let credentials = credentials(request.credentials);
        let turn = Arc::clone(&self.pushes).acquire_owned().await;
        let named = name.clone();
        let pushed = blocking(move || {
            let _turn = turn;
            let image = store.open_image(&named)?;
            let open = |digest| StoredImage::fetch(store.hold(&named.tenant)?, digest, None).map(|volume| volume.reopen());
            let volumes = mounted_versions(image.head()).into_iter().map(open).collect::<Result<_, StoreError>>()?;
            artifact::push(&image, &to, PushOptions { credentials, signatures, reuse, volumes })
        });
        let artifact::Pushed { reference, total_bytes, uploaded_bytes } = pushed.await?;
        tracing::info!(%name, %reference, total_bytes, uploaded_bytes, "pushed a template");
        Ok(PushAnswer { name: name.to_string(), reference: reference.to_string(), total_bytes, uploaded_bytes })
    }

    /// Pulls a template to this node, and publishes its name. If the name already refers to the same image, the pull continues,
    /// repairs or restores it.
    ///
    /// # Errors
    /// [`OperationError`] if another image has the name, the artifact is not accepted, or the registry fails. If only waiting
    /// fails, the template exists and its download is retried.
    pub async fn pull_template(&self, name: &FullName, request: PullRequest) -> Result<TemplateContent, OperationError> {
        let from = Reference::from_url(&request.from).map_err(failed)?;
        self.quotas.check_storage_quota(&name.tenant).await?;
        let (store, pulls) = self.store_and_pulls()?;
        let (beginner, tenant, source) = (Arc::clone(&pulls), name.tenant.clone(), credentials(request.credentials));
        let pulled = Arc::new(blocking(move || beginner.begin(&tenant, &from, source)).await?);
        let (digest, versions) = (pulled.digest(), mounted_versions(pulled.image().head()));
        if !versions.is_empty() {
            self.local.member()?;
        }
        let (from, into) = (Arc::clone(&pulled), Arc::clone(&store));
        let _downloaded: Vec<_> =
            blocking(move || versions.iter().map(|of| from.download_volume(&into, *of)).collect()).await?;
        let _mounted = self.importer.add_mounted(pulled.image()).await?;

        let (saver, named) = (Arc::clone(&pulls), name.clone());
        let save = move |service: &Service| -> Result<(), NodeError> {
            let is_new = saver.save(&pulled, &named)?;
            let registered = service.images().template_held(&named);
            if registered.is_err() && is_new {
                store.remove(&named)?;
            }
            registered.map(drop)
        };
        let published = match self.local.member() {
            Ok(member) => Membership::template(&*member.read().await?, name),
            Err(_) => None,
        };
        match published {
            Some(other) if other != digest => return Err(ClusterError::NameTaken(name.clone()).into()),
            Some(_) => self.local.host().run_mutating(save).await?,
            None => self.templates.make_template(name, save).await?,
        }

        if request.wait {
            let tenant = name.tenant.clone();
            blocking(move || pulls.complete(&tenant, digest)).await?;
        }
        self.local_content(name).await
    }

    /// Returns the digest of a template and the state of its pull. If this node lacks the template and the request was not
    /// forwarded, asks a node that has it.
    ///
    /// # Errors
    /// [`OperationError`] if the template is not found, or its manifest cannot be read.
    pub async fn template_content(
        &self,
        caller: &Caller,
        name: &FullName,
        is_forwarded: bool,
    ) -> Result<TemplateContent, OperationError> {
        if self.local.store().entry(name).is_none() {
            return self.call_holder(name, peers::template_content(name).by(caller), is_forwarded).await;
        }
        self.local_content(name).await
    }

    async fn local_content(&self, name: &FullName) -> Result<TemplateContent, OperationError> {
        let ((store, pulls), name) = (self.store_and_pulls()?, name.clone());
        let reading = self.local.host().run_read_only(move |_| {
            let image = store.open_image(&name).map_err(|error| match error {
                StoreError::UnknownName(name) => NodeError::UnknownTemplate { name: name.to_string() },
                other => other.into(),
            })?;
            let pulling = match store.entry(&name).and_then(|entry| entry.origin) {
                Some(from) => {
                    let missing_bytes = image.missing()?.len() as u64 * EXTENT_SIZE;
                    Some(Pulling { from, missing_bytes, error: pulls.error(&name.tenant, image.digest()) })
                }
                None => None,
            };
            Ok(TemplateContent { name: name.to_string(), digest: image.digest().to_string(), pulling })
        });
        Ok(reading.await?)
    }

    /// Sends a call to another node that has the template.
    async fn call_holder<T>(&self, name: &FullName, call: Call<T>, is_forwarded: bool) -> Result<T, OperationError> {
        let found = if is_forwarded { None } else { self.templates.find_remote_template(name).await? };
        let (node, _) = found.ok_or_else(|| NodeError::UnknownTemplate { name: name.to_string() })?;
        Ok(self.local.member()?.call(node, &call, Duration::MAX).await?)
    }

    fn store_and_pulls(&self) -> Result<(Arc<Store>, Arc<Pulls>), NodeError> {
        self.pulls.get().map(|pulls| (Arc::clone(self.local.store()), Arc::clone(pulls))).ok_or_else(|| {
            NodeError::Engine(EngineError {
                kind: ErrorKind::Host,
                message: "this node runs no guests, so it cannot push or pull templates".to_owned(),
                remedy: "use a node that runs real machines".to_owned(),
            })
        })
    }
}

fn credentials(given: Option<RegistryCredentials>) -> CredentialSource {
    CredentialSource::Given(given.map(Credentials::from))
}

async fn blocking<T: Send + 'static>(
    transfer: impl FnOnce() -> Result<T, ArtifactError> + Send + 'static,
) -> Result<T, OperationError> {
    let span = tracing::Span::current();
    node::spawn::blocking(move || span.in_scope(transfer)).await?.map_err(failed)
}

fn failed(error: impl Into<ArtifactError>) -> OperationError {
    use ArtifactError as E;
    let error = error.into();
    let (message, remedy) = (error.to_string(), error.remedy());
    let code = match error {
        E::Store(error) => return NodeError::from(error).into(),
        E::Reference(_) | E::NoTag { .. } | E::WrongSignature { .. } | E::TooManySignatures { .. } => ErrorCode::BadRequest,
        E::Registry(_) => ErrorCode::Registry,
        E::NotATemplate { .. } | E::Corrupt { .. } => ErrorCode::BadImage,
        E::Unsigned { .. } | E::Untrusted { .. } => ErrorCode::NotSigned,
        E::Removed => ErrorCode::UnknownTemplate,
    };
    OperationError::new(code, message, remedy)
}
