//! Templates: named images. A template is built once, saved under its name, and forked by that name.

use std::collections::HashMap;
use std::io::Read;
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Instant;

use api::wire::StageTook;
use types::time::microseconds;
use types::{FullName, ImageId, Tenant};

use super::images::{Building, ImageView, Images, log_progress};
use crate::engine::named::Archive;
use crate::engine::{EngineError, ErrorKind};
use crate::error::NodeError;
use crate::guest::template::{BuildSpec, Stage};
use crate::registry::{Image, Origin};

/// A template.
#[derive(Clone, Debug)]
pub struct TemplateView {
    /// The template's name.
    pub name: FullName,
    /// The template's image, if it is in memory.
    pub image: Option<ImageView>,
    /// Disk usage of the template's file in bytes, if it is saved.
    pub file_bytes: Option<u64>,
    /// The current stage, if the template is being built.
    pub building: Option<Building>,
}

impl Images {
    /// Builds a template, and saves it.
    ///
    /// # Errors
    /// [`NodeError`] if the name is taken, or the build or save fails. Nothing is left behind.
    pub fn build_template(&self, name: &FullName, spec: &BuildSpec) -> Result<ImageView, NodeError> {
        self.check_free(name)?;
        {
            let mut builds = self.builds.lock();
            if builds.contains_key(name) {
                return Err(name_taken(name, "is already being built"));
            }
            builds.insert(name.clone(), Building { stage: Stage::Load, since: Instant::now() });
        }
        let _unregister = DropGuard::new((), |()| {
            self.builds.lock().remove(name);
        });
        let mut times = Vec::new();
        let took = |building: Building| StageTook { stage: building.stage, took_us: microseconds(building.since.elapsed()) };
        let mut begin = |stage: Stage| {
            tracing::info!(template = %name, ?stage, "building template");
            let building = Building { stage, since: Instant::now() };
            times.extend(self.builds.lock().insert(name.clone(), building).filter(|last| last.stage != stage).map(took));
            building
        };
        let facts = self.engine.build(spec, &name.tenant, &mut |stage| _ = begin(stage))?;
        let saving = begin(Stage::Save);
        let id = facts.id;
        let saved = self.engine.save(id, name, &mut log_progress("template", name));
        let facts = match saved {
            Ok(facts) => facts,
            Err(error) => {
                // Saving failed, so the image has no name by which it could be used. Remove it from memory.
                self.engine.forget(id)?;
                return Err(error.into());
            }
        };
        times.push(took(saving));
        let image = Image { built: Arc::from(times), ..Image::new(facts, Origin::Template, Some(name.clone())) };
        Ok(self.view(self.registry.add_image(image)))
    }

    /// Builds an image that is only in memory. The caller must remove it.
    ///
    /// # Errors
    /// [`NodeError`] if the build fails.
    pub fn build_unnamed(&self, tenant: &Tenant, spec: &BuildSpec) -> Result<ImageId, NodeError> {
        let facts = self.engine.build(spec, tenant, &mut |_| ())?;
        Ok(self.register_image(facts, Origin::Template, None).facts.id)
    }

    /// Lists all templates, saved or being built.
    ///
    /// # Errors
    /// [`NodeError::Engine`] if the store cannot be read.
    pub fn templates(&self) -> Result<Vec<TemplateView>, NodeError> {
        self.templates_where(|_| true)
    }

    fn templates_where(&self, is_wanted: impl Fn(&FullName) -> bool) -> Result<Vec<TemplateView>, NodeError> {
        let named = self.registry.images_where(|image| image.name.as_ref().is_some_and(&is_wanted));
        // Of several images with one name, the newest remains.
        let mut named: HashMap<FullName, Image> =
            named.into_iter().filter_map(|image| Some((image.name.clone()?, image))).collect();
        let mut views: Vec<TemplateView> = self
            .saved()?
            .into_iter()
            .filter(|(name, _)| is_wanted(name))
            .map(|(name, bytes)| TemplateView {
                image: named.remove(&name).map(|image| self.view(image)),
                building: None,
                file_bytes: Some(bytes),
                name,
            })
            .collect();
        let builds = self.builds.lock().clone();
        let being_built = |(name, building)| TemplateView { name, image: None, file_bytes: None, building: Some(building) };
        views.extend(builds.into_iter().filter(|(name, _)| is_wanted(name)).map(being_built));
        Ok(views)
    }

    /// Returns a template by name.
    ///
    /// # Errors
    /// [`NodeError`] if the template does not exist.
    pub fn template(&self, name: &FullName) -> Result<TemplateView, NodeError> {
        self.templates_where(|other| other == name)?.into_iter().next().ok_or_else(|| unknown(name))
    }

    /// Removes a template from memory and from the store. Its children keep running.
    ///
    /// # Errors
    /// [`NodeError`] if the template does not exist.
    pub fn remove_template(&self, name: &FullName) -> Result<(), NodeError> {
        let mut image = None;
        while let Some(next) = self.named_image(name) {
            self.forget_image(next.facts.id)?;
            image = Some(next);
        }
        match self.delete(name) {
            Err(NodeError::Engine(EngineError { kind: ErrorKind::UnknownImage, .. })) if image.is_some() => Ok(()),
            Err(NodeError::Engine(EngineError { kind: ErrorKind::UnknownImage, .. })) => Err(unknown(name)),
            removed => removed,
        }
    }

    /// Opens a template's file for reading.
    ///
    /// # Errors
    /// [`NodeError`] if the template does not exist.
    pub fn export_template(&self, name: &FullName) -> Result<Archive, NodeError> {
        match self.engine.saved().export(name) {
            Err(EngineError { kind: ErrorKind::UnknownImage, .. }) => Err(unknown(name)),
            exported => Ok(exported?),
        }
    }

    /// Imports a template that another node exported.
    ///
    /// # Errors
    /// [`NodeError`] if the name is taken, or the archive is invalid or cannot be saved. No template is created.
    pub fn import_template(&self, name: &FullName, archive: &mut dyn Read) -> Result<(), NodeError> {
        let stored = self.engine.saved().import(name, archive, |head| self.engine.check_runnable(head, name))?;
        self.register_image(self.engine.load(&stored, name)?, Origin::Store, Some(name.clone()));
        Ok(())
    }

    /// Returns a template's image, loading it if necessary.
    pub(super) fn template_image(&self, name: &FullName) -> Result<Image, NodeError> {
        // Load one template at a time, so that concurrent callers do not load the same template twice.
        let _one_at_a_time = self.loading.lock();
        if let Some(image) = self.named_image(name) {
            return Ok(image);
        }
        match self.load(name) {
            Ok(view) => Ok(view.image),
            Err(NodeError::Engine(EngineError { kind: ErrorKind::UnknownImage, .. })) => Err(unknown(name)),
            Err(error) => Err(error),
        }
    }

    /// Returns the newest image in memory with this name.
    pub(super) fn named_image(&self, name: &FullName) -> Option<Image> {
        self.registry.images_where(|image| image.name.as_ref() == Some(name)).pop()
    }

    fn check_free(&self, name: &FullName) -> Result<(), NodeError> {
        let is_taken = self.engine.saved().list()?.iter().any(|(stored, _)| stored == name);
        if is_taken { Err(name_taken(name, "already exists")) } else { Ok(()) }
    }
}

fn unknown(name: &FullName) -> NodeError {
    NodeError::UnknownTemplate { name: name.to_string() }
}

fn name_taken(name: &FullName, why: &str) -> NodeError {
    NodeError::Engine(EngineError {
        kind: ErrorKind::NameTaken,
        message: format!("template {name} {why}"),
        remedy: "choose another name, or remove the existing template (farfork template rm)".to_owned(),
    })
}
