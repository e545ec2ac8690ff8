//! Starts a machine with the base of a merge, and says why that base may be the wrong one.

use agent::compare::{self, Scope};
use api::wire::History;
use membership::OperationError;
use node::history::{self, Ancestor};
use types::ancestry::{Ancestry, Layer, NoBase, Point, Step};
use uuid::Uuid;

use super::inspector::{Files, Side};
use super::workspace::{Reader, Workspace};
use crate::error::HistoryError;

const CONSEQUENCE: &str = "changes that either side has undone since may come back: check the result";
/// Maximum number of paths that a warning names.
const NAMED_PATHS_MAX: usize = 8;

/// The sides of a merge.
pub(crate) struct Pair<'a> {
    source: &'a Side,
    target: &'a Side,
    theirs: &'a History,
    ours: &'a History,
}

impl<'a> Pair<'a> {
    /// Fails if a side has no history.
    pub(crate) fn new(source: &'a Side, target: &'a Side) -> Result<Self, HistoryError> {
        match (&source.history, &target.history) {
            (Some(theirs), Some(ours)) => Ok(Self { source, target, theirs, ours }),
            _ => Err(HistoryError::Unrelated(source.given.clone(), target.given.clone())),
        }
    }

    /// Starts a temporary machine with the common ancestor of each path of `scope`. If earlier merges have left none that can be
    /// used, it has the state at which the sides parted, and there is a warning.
    pub(crate) async fn open_base(
        &self,
        workspace: &mut Workspace,
        scope: &Scope,
        warnings: &mut Vec<String>,
    ) -> Result<Reader, OperationError> {
        if self.theirs.merges.is_empty() && self.ours.merges.is_empty() {
            let ancestor = self.parting()?;
            warnings.extend(self.unlinked_merge(if let Ancestor::State(state) = ancestor { state } else { Uuid::nil() }));
            return workspace.open(&self.source.at(ancestor)).await;
        }
        let graph = history::ancestry(self.theirs).union(&history::ancestry(self.ours));
        let cause = match self.layers(&graph, scope) {
            Ok(layers) => match self.open_layers(workspace, &layers, warnings).await {
                Err(error) if matches!(error.downcast_ref(), Some(HistoryError::AncestorGone(_))) => {
                    "a state that an earlier merge or branch started from no longer exists".to_owned()
                }
                Err(error) => return Err(error),
                Ok(base) => {
                    warnings.extend(self.doubts(&graph, &layers));
                    return Ok(base);
                }
            },
            Err(cause) => cause.to_string(),
        };
        warnings.push(format!("{cause}, so this merge starts from where the sides parted; {CONSEQUENCE}"));
        let base = self.source.at(self.parting()?);
        workspace.open(&base).await
    }

    fn is_checkpoint(&self) -> bool {
        matches!(self.source.files, Files::Template(_))
    }

    /// Returns the common ancestor without regard to merges.
    fn parting(&self) -> Result<Ancestor, HistoryError> {
        let find = if self.is_checkpoint() { history::ancestor_with_checkpoint } else { history::common_ancestor };
        find(self.theirs, self.ours)
            .ok_or_else(|| HistoryError::Unrelated(self.source.given.clone(), self.target.given.clone()))
    }

    fn layers(&self, graph: &Ancestry, scope: &Scope) -> Result<Vec<Layer>, NoBase> {
        let theirs = if self.is_checkpoint() { history::checkpoint_point(self.theirs) } else { history::head(self.theirs) };
        let (theirs, ours) = theirs.zip(history::head(self.ours)).ok_or(NoBase::Unrelated)?;
        graph.base(theirs, ours, scope)
    }

    async fn open_layers(
        &self,
        workspace: &mut Workspace,
        layers: &[Layer],
        warnings: &mut Vec<String>,
    ) -> Result<Reader, OperationError> {
        let (first, others) = layers.split_first().expect("a base has a layer");
        let base = self.open_layer(workspace, first, warnings).await?;
        for layer in others {
            let part = self.open_layer(workspace, layer, warnings).await?;
            let mut sides = vec![workspace.serve(&part, false, false).await?];
            workspace.copy_into(&mut sides, &base, &layer.scope).await?;
            workspace.close(part).await;
        }
        Ok(base)
    }

    async fn open_layer(
        &self,
        workspace: &mut Workspace,
        layer: &Layer,
        warnings: &mut Vec<String>,
    ) -> Result<Reader, OperationError> {
        let mut stack = Vec::new();
        for step in &layer.steps {
            if let Step::Open(point) = step {
                let side = self.side_at(*point)?;
                stack.push(workspace.open(&side).await?);
                continue;
            }
            let base = stack.pop().expect("a merge has a base");
            let source = stack.pop().expect("a merge has a source");
            let target = stack.last().expect("a merge has a target");
            let mut sides = vec![workspace.serve(&source, false, false).await?];
            let report = workspace.merge_into(&base, &mut sides, target, &layer.scope, None).await?;
            if !report.conflicts.is_empty() {
                warnings.push(conflicting_ancestors(&report.conflicts));
                workspace.merge_into(&base, &mut sides, target, &layer.scope, Some(compare::Side::Ours)).await?;
            }
            workspace.close(base).await;
            workspace.close(source).await;
        }
        Ok(stack.pop().expect("the steps leave a tree"))
    }

    fn side_at(&self, point: Point) -> Result<Side, HistoryError> {
        let ancestor = history::ancestor_at(point, [self.theirs, self.ours]);
        Ok(self.source.at(ancestor.ok_or_else(|| HistoryError::AncestorGone(self.source.given.clone()))?))
    }

    /// Returns the reasons why the best ancestors in the graph may not be the right ones.
    fn doubts(&self, graph: &Ancestry, layers: &[Layer]) -> Vec<String> {
        let opened = |step: &Step| if let Step::Open(point) = step { Some(*point) } else { None };
        let points: Vec<Point> = layers.iter().flat_map(|layer| &layer.steps).filter_map(opened).collect();
        let oldest = points.iter().map(|point| point.state).min().unwrap_or_default();
        let mut doubts: Vec<String> = self.unlinked_merge(oldest).into_iter().collect();
        if graph.forgotten_until.is_some_and(|forgotten| oldest <= forgotten) {
            doubts.push(format!("the histories have dropped old merges, so a newer ancestor may be missed; {CONSEQUENCE}"));
        }
        if graph.links.iter().any(|link| link.has_given_base && points.contains(&link.from)) {
            doubts
                .push("an earlier merge named its own base; any changes that it skipped count as merged and undone".to_owned());
        }
        doubts
    }

    fn unlinked_merge(&self, since: Uuid) -> Option<String> {
        history::has_unlinked_merge(self.theirs, self.ours, since).then(|| {
            format!("a side was merged before by a version of farfork that did not keep the new ancestor; {CONSEQUENCE}")
        })
    }
}

fn conflicting_ancestors(conflicts: &[api::wire::MergeConflict]) -> String {
    let paths: Vec<&str> = conflicts.iter().take(NAMED_PATHS_MAX).map(|conflict| conflict.path.as_str()).collect();
    let more = if conflicts.len() > paths.len() { " and elsewhere" } else { "" };
    format!("the sides have several common ancestors, which conflict at {}{more}; check the result there", paths.join(", "))
}
