//! The files of the cluster's templates: which nodes have one, and whether it is damaged.

use crate::member::peers::{self, Call};
use std::collections::BTreeSet;
use std::time::Duration;

use api::Caller;
use api::wire::{Template, TemplatesAnswer};
use control::catalog::Kind;
use control::state::ImageKey;
use node::service::TemplateView;
use node::service::damage::damaged_template;
use node::{NodeError, view};
use types::{FullName, NodeId};

use super::{OperationError, Operations};
use crate::member::Membership;
use crate::member::placing::name_of;

/// Timeouts for other nodes' responses. `SURVEY_TIMEOUT` applies to listing and forking, which can proceed without a response.
/// The timeout below it applies to finding the node that has a template's file.
const SURVEY_TIMEOUT: Duration = Duration::from_millis(500);
const FIND_TIMEOUT: Duration = Duration::from_secs(3);

impl Operations {
    /// Converts a template on this node to its API representation.
    #[must_use]
    pub fn describe_template(&self, template: &TemplateView) -> Template {
        let node = self.member().ok().map(|member| member.name().to_string());
        Template { node, damage: self.host().service().images().damage(&template.name), ..view::template(template) }
    }

    /// Lists the caller's templates on this node. Unless the request was forwarded, adds the cluster's templates on other
    /// nodes.
    ///
    /// # Errors
    /// [`OperationError`] if this node's store cannot be read.
    pub async fn list_templates(&self, caller: &Caller, is_forwarded: bool) -> Result<TemplatesAnswer, OperationError> {
        let mut here = self.host().run_read_only(|service| service.images().templates()).await?;
        here.retain(|view| caller.sees(&view.name.tenant) && Kind::of(&view.name.name).is_template());
        let templates = here.iter().map(|view| self.describe_template(view)).collect();
        let mut answer = TemplatesAnswer { templates, ..TemplatesAnswer::default() };
        let Some(member) = self.member().ok().filter(|_| !is_forwarded) else { return Ok(answer) };
        let state = member.consensus.stale();
        let local: BTreeSet<&FullName> = here.iter().map(|view| &view.name).collect();
        let missing: BTreeSet<String> = state
            .templates
            .keys()
            .map(|(tenant, name)| FullName { tenant: tenant.clone(), name: name.clone() })
            .filter(|name| caller.sees(&name.tenant) && Kind::of(&name.name).is_template() && !local.contains(name))
            .map(|name| name.to_string())
            .collect();
        if missing.is_empty() {
            return Ok(answer);
        }
        for (node, there) in get_from_others(member, &peers::templates(), SURVEY_TIMEOUT).await {
            for template in there.templates.into_iter().filter(|template| missing.contains(&template.name)) {
                answer.elsewhere.push(Template { node: Some(name_of(&state, node)), ..template });
            }
        }
        let found: BTreeSet<String> = answer.elsewhere.iter().map(|template| template.name.clone()).collect();
        for name in missing {
            if !found.contains(&name) {
                let (image, building, built) = (None, None, Vec::new());
                answer.elsewhere.push(Template { name, image, file_bytes: None, node: None, damage: None, building, built });
            }
        }
        // Several nodes may have a template. List it once, with an intact file if there is one.
        answer.elsewhere.sort_by(|one, other| (&one.name, one.damage.is_some()).cmp(&(&other.name, other.damage.is_some())));
        answer.elsewhere.dedup_by(|later, first| later.name == first.name);
        Ok(answer)
    }

    /// Finds another node that has a cluster template's file, preferring an intact file. Returns that node's description of it.
    pub(super) async fn find_remote_template(&self, name: &FullName) -> Option<(NodeId, Template)> {
        let member = self.member().ok()?;
        let state = member.read().await.unwrap_or_else(|_| member.consensus.stale());
        Membership::template(&state, name)?;
        let found = get_from_others(member, &peers::template(name), FIND_TIMEOUT).await;
        let (node, template) = found.into_iter().min_by_key(|(_, template)| template.damage.is_some())?;
        Some((node, Template { node: Some(name_of(&state, node)), ..template }))
    }

    /// Checks that a cluster template is not known to be damaged. It is damaged if no node has it in memory, and all of its
    /// files on reachable nodes are damaged.
    ///
    /// # Errors
    /// [`NodeError::Engine`] with the damage, and the node that has the file.
    pub async fn check_undamaged(&self, name: &FullName) -> Result<(), NodeError> {
        let Ok(member) = self.member() else { return Ok(()) };
        let state = member.consensus.stale();
        let Some(digest) = Membership::template(&state, name) else { return Ok(()) };
        let image = state.images.get(&ImageKey { tenant: name.tenant.clone(), digest });
        if image.is_some_and(|image| state.settled_and_up(image).next().is_some()) {
            return Ok(());
        }
        let named = name.clone();
        let here = self.host().run_read_only(move |service| service.images().template(&named)).await.ok();
        let mut files = get_from_others(member, &peers::template(name), SURVEY_TIMEOUT).await;
        files.extend(here.map(|view| (member.node(), self.describe_template(&view))));
        let damages: Option<Vec<_>> = files.into_iter().map(|(node, file)| Some((node, file.damage?))).collect();
        match damages.unwrap_or_default().pop() {
            Some((node, damage)) => Err(damaged_template(name, &format!("on {}, {damage}", name_of(&state, node))).into()),
            None => Ok(()),
        }
    }
}

/// Calls all other nodes, and returns the successful responses that come in time.
async fn get_from_others<T>(member: &Membership, call: &Call<T>, timeout: Duration) -> Vec<(NodeId, T)> {
    let responses = member.call_others(call, member.timing.stretch(timeout)).await;
    responses.into_iter().filter_map(|(node, response)| Some((node, response.ok()?))).collect()
}
