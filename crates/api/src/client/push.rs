//! The routes that push templates to container registries and pull them.

use super::path::path;
use super::{Client, ClientError, Parsed};
use crate::wire::{PullRequest, PushAnswer, PushRequest, TemplateContent};

impl Client {
    /// Pushes a template to a registry.
    ///
    /// # Errors
    /// Fails if the template is not found, or the registry fails.
    pub async fn push_template(&self, name: &str, request: &PushRequest) -> Result<Parsed<PushAnswer>, ClientError> {
        self.post(&path(&["templates", name, "push"]), request).await
    }

    /// Pulls a template from a registry.
    ///
    /// # Errors
    /// Fails if the name is taken, the node does not accept the artifact, or the registry fails.
    pub async fn pull_template(&self, name: &str, request: &PullRequest) -> Result<Parsed<TemplateContent>, ClientError> {
        self.post(&path(&["templates", name, "pull"]), request).await
    }

    /// Returns the digest of a template, and the state of its pull.
    ///
    /// # Errors
    /// Fails if the template is not found.
    pub async fn template_content(&self, name: &str) -> Result<Parsed<TemplateContent>, ClientError> {
        self.get(&path(&["templates", name, "content"])).await
    }
}
