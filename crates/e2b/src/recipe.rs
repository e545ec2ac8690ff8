//! Translation between an SDK's description of a build and the coordinator's build operation.

use std::collections::HashMap;
use std::fs::File;

use api::Caller;
use api::wire::RegistryCredentials;
use builds::{BuildError, RecipeBase, Step};
use serde::Deserialize;
use types::{Secret, Tenant};

use crate::{Gateway, Refusal, templates};

/// Body of the request that starts a build.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SdkRecipe {
    from_image: Option<String>,
    from_template: Option<String>,
    from_image_registry: Option<SdkRegistry>,
    /// Whether the whole cache is skipped.
    pub(crate) force: Option<bool>,
    #[serde(default)]
    pub(crate) steps: Vec<SdkStep>,
    pub(crate) start_cmd: Option<String>,
    pub(crate) ready_cmd: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SdkStep {
    r#type: String,
    #[serde(default)]
    args: Vec<String>,
    files_hash: Option<String>,
    /// Whether this step and the following ones run even if they are cached.
    pub(crate) force: Option<bool>,
}

/// Credentials for the registry of a build's image.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SdkRegistry {
    r#type: String,
    username: Option<String>,
    password: Option<Secret>,
    service_account_json: Option<Secret>,
}

impl SdkRegistry {
    fn credentials(&self) -> Result<RegistryCredentials, Refusal> {
        match (self.r#type.as_str(), self.password.clone(), self.service_account_json.clone()) {
            ("registry", Some(secret), _) => Ok(RegistryCredentials { user: self.username.clone(), secret }),
            // Google's registries accept a service account's key as the password of this user.
            ("gcp", _, Some(secret)) => Ok(RegistryCredentials { user: Some("_json_key".to_owned()), secret }),
            (kind, ..) => Err(Refusal::unsupported(format!(
                "these registry credentials of type {kind:.20}: give a user name and password (for ECR, AWS and the output of \
                 `aws ecr get-login-password`)"
            ))),
        }
    }
}

impl SdkRecipe {
    /// Returns what the build starts from. A template must belong to the build's tenant.
    pub(crate) async fn base(&self, gateway: &Gateway, caller: &Caller, tenant: &Tenant) -> Result<RecipeBase, Refusal> {
        let base = match (&self.from_template, self.from_image.as_deref().map(|image| image.trim_end_matches(":latest"))) {
            (Some(template), _) => template.as_str(),
            (None, None | Some("e2bdev/base")) => "base",
            (None, Some("e2bdev/code-interpreter")) => "code-interpreter",
            (None, Some(image)) => {
                let credentials = self.from_image_registry.as_ref().map(SdkRegistry::credentials).transpose()?;
                return Ok(RecipeBase::Image { image: image.to_owned(), credentials });
            }
        };
        let (base, _) = templates::resolve(gateway, caller, base).await?;
        if base.tenant != *tenant {
            return Err(Refusal::bad(format!("template {base} does not belong to tenant {tenant}")));
        }
        Ok(RecipeBase::Template(base))
    }
}

impl SdkStep {
    /// Describes the step for the build log. Includes only the first argument, since later ones may be secret values of
    /// environment variables.
    pub(crate) fn summary(&self) -> String {
        format!("{} {}", self.r#type, self.args.first().map_or("", String::as_str))
    }

    /// Converts this SDK step to a step of the coordinator's build operation. `uploads` maps hashes to the uploaded archives.
    pub(crate) fn translate(&self, uploads: &HashMap<String, File>) -> Result<Step, Refusal> {
        let optional = |index: usize| self.args.get(index).filter(|text| !text.is_empty()).cloned();
        let required = |index| optional(index).ok_or_else(|| Refusal::bad(format!("{} lacks an argument", self.r#type)));
        Ok(match self.r#type.as_str() {
            "RUN" => Step::Run { command: required(0)?, user: optional(1) },
            "USER" => Step::User(required(0)?),
            "WORKDIR" => Step::Workdir(required(0)?),
            "ENV" | "ARG" => {
                let (pairs, []) = self.args.as_chunks::<2>() else {
                    return Err(Refusal::bad(format!("{} has a name without a value", self.r#type)));
                };
                Step::Env(pairs.iter().map(|[name, value]| (name.clone(), value.clone())).collect())
            }
            "COPY" => {
                let hash = self.files_hash.clone().unwrap_or_default();
                let upload = uploads.get(&hash).ok_or_else(|| Refusal::bad("the files of this COPY step were not uploaded"))?;
                let archive = upload.try_clone().map_err(Refusal::bad)?;
                Step::Copy {
                    archive,
                    hash,
                    source: required(0)?,
                    destination: required(1)?,
                    owner: optional(2),
                    mode: optional(3),
                }
            }
            other => return Err(Refusal::unsupported(format!("steps of type {other}"))),
        })
    }
}

impl From<BuildError> for Refusal {
    fn from(error: BuildError) -> Self {
        match error {
            BuildError::Fork(error) => Self::of_start(error),
            BuildError::Operation(error) => error.into(),
            BuildError::Agent(error) => error.into(),
            BuildError::Command { command, cause } => Self::from(*cause).about(format!("failed to run command '{command}'")),
            other => Self::bad(other),
        }
    }
}
