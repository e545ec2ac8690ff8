//! Translation between an SDK's description of a build and the coordinator's build operation.

use std::collections::HashMap;
use std::fs::File;

use api::Caller;
use coordinator::operations::builds::{BuildError, Step};
use serde::Deserialize;
use serde_json::Value;
use types::{FullName, Tenant};

use crate::{Gateway, Refusal, templates};

/// Body of the request that starts a build.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SdkRecipe {
    from_image: Option<String>,
    from_template: Option<String>,
    from_image_registry: Option<Value>,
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
}

impl SdkRecipe {
    /// Returns the template that the build starts from, which must belong to the build's tenant.
    pub(crate) async fn base(&self, gateway: &Gateway, caller: &Caller, tenant: &Tenant) -> Result<FullName, Refusal> {
        let base = match (&self.from_template, self.from_image.as_deref().map(|image| image.trim_end_matches(":latest"))) {
            (Some(template), _) => template.as_str(),
            (None, None | Some("e2bdev/base")) => "base",
            (None, Some("e2bdev/code-interpreter")) => "code-interpreter",
            (None, Some(image)) => {
                let how =
                    format!("on a node, run `farfork template build NAME --rootfs docker://{image}`, and build from that");
                return Err(Refusal::unsupported(format!("registry images as the base of a build: {how} template")));
            }
        };
        if self.from_image_registry.is_some() {
            return Err(Refusal::unsupported("registry credentials in builds"));
        }
        let (base, _) = templates::resolve(gateway, caller, base).await?;
        if base.tenant != *tenant {
            return Err(Refusal::bad(format!("template {base} does not belong to tenant {tenant}")));
        }
        Ok(base)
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
                let upload = uploads.get(self.files_hash.as_deref().unwrap_or_default());
                let upload = upload.ok_or_else(|| Refusal::bad("the files of this COPY step were not uploaded"))?;
                let archive = upload.try_clone().map_err(Refusal::bad)?;
                Step::Copy { archive, source: required(0)?, destination: required(1)?, owner: optional(2), mode: optional(3) }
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
