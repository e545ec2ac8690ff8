//! Lists of templates, their builds and their tags.
//!
//! To an SDK the names `app` and `app.v2` are one template, `app`, with the tags `default` and `v2`. Each image that they point at
//! is one of its builds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ::node::view;
use api::Caller;
use api::wire::{Image, ImagesAnswer};
use axum::extract::{Path, State as Shared};
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use control::State;
use control::state::{ImageKey, Level};
use coordinator::member::Membership;
use serde::Deserialize;
use serde_json::{Value, json};
use types::{Digest, FullName, Name, NodeId, Tenant};
use uuid::Uuid;

use super::control::{check_level, page};
use super::error::{Asked, query};
use super::sandbox::{ENVD_VERSION, date};
use super::templates::{self, DEFAULT_TAG, SNAPSHOT, build_id, drawn_for, drawn_id, is_drawn, name_of, names, tag_of};
use super::{Refusal, is_own};
use crate::App;

/// How long a node may take to describe its images.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(3);

struct Template {
    name: FullName,
    /// Never empty.
    builds: Vec<Build>,
}

struct Build {
    digest: Digest,
    id: Uuid,
    tags: Vec<String>,
    /// A node that is up and has all of it.
    holder: Option<NodeId>,
    /// Known at once for what SDKs have made, and otherwise from `image`.
    created_ms: Option<u64>,
    /// What the holder says of it. The cluster's state does not have sizes.
    image: Option<Image>,
}

pub(super) async fn list(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Refusal> {
    let mut all = Template::all(&*app.operations().member()?.read().await?, &caller);
    describe(&app, &caller, &mut all).await?;
    if !uri.path().starts_with("/v2/") {
        return Ok(Json(all.iter().map(Template::row).collect::<Vec<_>>()).into_response());
    }
    page(&uri, all.iter().map(|template| (template.name.to_string(), template.row())).collect())
}

/// Has the fields of both versions of the route.
pub(super) async fn show(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Path(given): Path<String>,
) -> Result<Json<Value>, Refusal> {
    let mut template = find(&app, &caller, &given).await?;
    describe(&app, &caller, std::slice::from_mut(&mut template)).await?;
    let mut row = template.row();
    row["builds"] = template.builds.iter().map(Build::row).collect();
    if let Some(build) = template.default_build() {
        row["defaultBuild"] = build.row();
    }
    Ok(Json(row))
}

pub(super) async fn builds(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Path(given): Path<String>,
    uri: Uri,
) -> Result<Response, Refusal> {
    #[derive(Deserialize)]
    struct Filter {
        statuses: Option<String>,
        tags: Option<String>,
    }
    let Filter { statuses, tags } = query(&uri)?;
    let mut template = find(&app, &caller, &given).await?;
    describe(&app, &caller, std::slice::from_mut(&mut template)).await?;
    let admits = |list: &Option<String>, value: &str| {
        list.as_ref().is_none_or(|list| list.is_empty() || list.split(',').any(|one| one == value))
    };
    template.builds.retain(|build| admits(&statuses, build.status()) && build.tags.iter().any(|tag| admits(&tags, tag)));
    let key = |build: &Build| format!("{:015}.{}", build.created_ms.unwrap_or(0), build.id);
    page(&uri, template.builds.iter().map(|build| (key(build), build.row())).collect())
}

pub(super) async fn tags(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Path(given): Path<String>,
) -> Result<Json<Value>, Refusal> {
    let mut template = find(&app, &caller, &given).await?;
    if template.builds.iter().any(|build| build.created_ms.is_none()) {
        describe(&app, &caller, std::slice::from_mut(&mut template)).await?;
    }
    let mut rows = Vec::new();
    for build in &template.builds {
        rows.extend(build.tags.iter().map(|tag| json!({ "tag": tag, "buildID": build.id, "createdAt": build.created() })));
    }
    Ok(Json(rows.into()))
}

#[derive(Deserialize)]
pub(super) struct Tagging {
    #[serde(alias = "name")]
    target: String,
    tags: Vec<String>,
}

pub(super) async fn assign_tags(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Asked(Tagging { target, tags }): Asked<Tagging>,
) -> Result<(StatusCode, Json<Value>), Refusal> {
    check_level(&caller, Level::Admin)?;
    let (FullName { tenant, .. }, digest) = templates::known(&app, &caller, &target).await?;
    let id = names(&*app.operations().member()?.read().await?, &tenant, digest).find_map(drawn_id);
    let id = id.ok_or_else(|| Refusal::unsupported(format!("tags on {target}, which was not made by an SDK")))?;
    let template = find(&app, &caller, &target).await?.name.to_string();
    for name in templates::tagged(&app, &caller, &template, &tags).await? {
        templates::point(&app, &caller, &name, digest).await?;
    }
    Ok((StatusCode::CREATED, Json(json!({ "tags": tags, "buildID": id }))))
}

pub(super) async fn remove_tags(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Asked(Tagging { target, tags }): Asked<Tagging>,
) -> Result<StatusCode, Refusal> {
    check_level(&caller, Level::Admin)?;
    let template = find(&app, &caller, &target).await?.name.to_string();
    for name in templates::tagged(&app, &caller, &template, &tags).await? {
        templates::unpoint(&app, &caller, &name).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// The template that a name or an id belongs to, whatever tag it has.
async fn find(app: &App, caller: &Caller, given: &str) -> Result<Template, Refusal> {
    let name = name_of(caller, given.split_once(':').map_or(given, |(name, _)| name))?;
    let found = Template::called(&*app.operations().member()?.read().await?, name);
    found.ok_or_else(|| Refusal::not_found(format!("template '{given}'")))
}

/// Asks nodes for the sizes of builds. Those of a node that does not answer stay unknown.
async fn describe(app: &App, caller: &Caller, templates: &mut [Template]) -> Result<(), Refusal> {
    let mut holders = BTreeSet::new();
    for template in &*templates {
        holders.extend(template.builds.iter().filter_map(|build| build.holder));
    }
    let mut images = BTreeMap::new();
    for node in holders {
        for image in images_of(app, caller, node).await? {
            images.insert((image.tenant.clone(), image.digest.clone()), image);
        }
    }
    for template in templates {
        for build in &mut template.builds {
            build.image = images.get(&(template.name.tenant.to_string(), Some(build.digest.to_string()))).cloned();
            build.created_ms = build.created_ms.or(build.image.as_ref().map(|image| image.created_unix_ms));
        }
    }
    Ok(())
}

async fn images_of(app: &App, caller: &Caller, node: NodeId) -> Result<Vec<Image>, Refusal> {
    if is_own(app, node) {
        let (images, _) = app.look(|service| service.images().all()).await?;
        return Ok(images.iter().map(view::image).collect());
    }
    let member = app.operations().member()?;
    let request = member.ask_json::<ImagesAnswer>(node, Some(caller), Method::GET, "/v1/images", None::<&Value>);
    let cause = match tokio::time::timeout(DESCRIBE_TIMEOUT, request).await {
        Ok(Ok(Ok(response))) => return Ok(response.images),
        Ok(Ok(Err((status, _)))) => status.to_string(),
        Ok(Err(error)) => error.to_string(),
        Err(timeout) => timeout.to_string(),
    };
    tracing::warn!(%node, %cause, "templates of this node are listed without their sizes");
    Ok(Vec::new())
}

impl Template {
    /// All that the caller may see, except snapshots.
    fn all(state: &State, caller: &Caller) -> Vec<Self> {
        let (mut drawn, mut all) = (BTreeMap::<(&Tenant, Digest), &Name>::new(), BTreeMap::<FullName, Self>::new());
        for ((tenant, name), digest) in state.templates.iter().filter(|((_, name), _)| is_drawn(name)) {
            drawn.insert((tenant, *digest), name);
        }
        for ((tenant, name), digest) in &state.templates {
            let id = drawn.get(&(tenant, *digest)).copied();
            if !caller.sees(tenant) || is_drawn(name) || id.is_some_and(|id| drawn_for(SNAPSHOT, id.as_str()).is_some()) {
                continue;
            }
            // In names that were not given by an SDK, such as `python3.12`, a dot begins no tag.
            let family = FullName { tenant: tenant.clone(), name: if id.is_some() { untagged(name) } else { name.clone() } };
            let tag = tag_of(&family.name, name).unwrap_or(DEFAULT_TAG);
            all.entry(family.clone()).or_insert(Self { name: family, builds: Vec::new() }).add(state, tag, *digest, id);
        }
        all.into_values().collect()
    }

    fn called(state: &State, mut name: FullName) -> Option<Self> {
        if is_drawn(&name.name) {
            let digest = Membership::template(state, &name)?;
            let given = names(state, &name.tenant, digest).find(|other| !is_drawn(other)).map(untagged);
            name.name = given.unwrap_or(name.name);
        }
        let mut template = Self { name: name.clone(), builds: Vec::new() };
        for ((tenant, other), digest) in &state.templates {
            if let Some(tag) = tag_of(&name.name, other).filter(|_| *tenant == name.tenant) {
                template.add(state, tag, *digest, names(state, tenant, *digest).find(|id| is_drawn(id)));
            }
        }
        (!template.builds.is_empty()).then_some(template)
    }

    /// `drawn`: the name that was drawn for the image, if an SDK has made it.
    fn add(&mut self, state: &State, tag: &str, digest: Digest, drawn: Option<&Name>) {
        if let Some(build) = self.builds.iter_mut().find(|build| build.digest == digest) {
            build.tags.push(tag.to_owned());
            return;
        }
        let image = state.images.get(&ImageKey { tenant: self.name.tenant.clone(), digest });
        self.builds.push(Build {
            digest,
            id: build_id(drawn, digest),
            tags: vec![tag.to_owned()],
            holder: image.and_then(|image| state.settled_and_up(image).next()),
            // The first 48 bits of a version 7 UUID.
            created_ms: drawn.and_then(drawn_id).and_then(|id| u64::try_from(id.as_u128() >> 80).ok()),
            image: None,
        });
    }

    fn default_build(&self) -> Option<&Build> {
        self.builds.iter().find(|build| build.tags.iter().any(|tag| tag == DEFAULT_TAG))
    }

    /// Describes it by its default build, or else its newest one. Its id creates a sandbox of that build.
    fn row(&self) -> Value {
        let name = self.name.to_string();
        let newest = self.builds.iter().max_by_key(|build| build.created_ms).expect("it has a build");
        let (build, id) = match self.default_build() {
            Some(build) => (build, name.clone()),
            None => (newest, format!("{name}:{}", newest.tags[0])),
        };
        let mut row = json!({
            "templateID": id,
            "names": [name],
            "aliases": [name],
            "public": false,
            "isDefault": false,
            "buildStatus": build.status(),
            "buildCount": self.builds.len(),
            "createdBy": null,
            "lastSpawnedAt": null,
            "spawnCount": 0,
        });
        let of_build = build.row();
        for field in ["buildID", "cpuCount", "memoryMB", "diskSizeMB", "envdVersion", "createdAt", "updatedAt"] {
            row[field] = of_build[field].clone();
        }
        row
    }
}

impl Build {
    fn status(&self) -> &'static str {
        if self.holder.is_some() { "ready" } else { "error" }
    }

    fn created(&self) -> String {
        date(self.created_ms.unwrap_or(0))
    }

    fn row(&self) -> Value {
        let image = self.image.as_ref();
        json!({
            "buildID": self.id,
            "status": self.status(),
            "tags": self.tags,
            "createdAt": self.created(),
            "updatedAt": self.created(),
            "cpuCount": image.map_or(0, |image| image.vcpus),
            "memoryMB": image.map_or(0, |image| image.memory_bytes >> 20),
            "diskSizeMB": image.and_then(|image| image.disk_bytes).unwrap_or(0) >> 20,
            "envdVersion": ENVD_VERSION,
        })
    }
}

fn untagged(name: &Name) -> Name {
    name.as_str().split_once('.').and_then(|(first, _)| Name::parse(first).ok()).unwrap_or_else(|| name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::e2b::templates::{BUILD, draw};

    #[test]
    fn names_are_grouped_into_templates_with_builds_and_tags() {
        let (build, snapshot) = (draw(BUILD, &Uuid::nil()), draw(SNAPSHOT, &Uuid::nil()));
        let mut state = State::default();
        let images =
            [("app", 1), ("app.v1.0", 1), (build.as_str(), 1), ("python3.12", 2), ("saved", 3), (snapshot.as_str(), 3)];
        for (name, image) in images {
            state.templates.insert((Tenant::default(), Name::parse(name).unwrap()), Digest::of(&[image]));
        }
        let listed: Vec<_> = Template::all(&state, &Caller::of_host(0, true, true)).iter().map(Template::row).collect();
        assert_eq!(listed.iter().map(|row| row["templateID"].as_str().unwrap()).collect::<Vec<_>>(), ["app", "python3.12"]);
        for name in ["app", build.as_str()] {
            let template = Template::called(&state, FullName::parse(name).unwrap()).unwrap();
            assert_eq!(template.builds.len(), 1);
            assert_eq!(template.builds[0].tags, ["default", "v1.0"]);
            assert_eq!(Some(template.builds[0].id), drawn_id(&build));
        }
        assert!(Template::called(&state, FullName::parse("build").unwrap()).is_none());
    }
}
