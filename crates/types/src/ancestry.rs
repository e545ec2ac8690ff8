//! The graph of branches and merges, and the base of a three-way merge in it (docs/design/history.md).
//!
//! A *line* is the life of a machine since its fork, branch or rollback. A state of a line descends from the line's earlier
//! states, and from whatever a [`Link`] has brought into them. A link may cover only some paths, so each path has its own graph.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Approximate limit on the encoded size of an [`Ancestry`], and the size of a link without its scope.
const BYTES_MAX: usize = 64 << 10;
const LINK_BYTES: usize = 256;
/// Limits on the work for one base: the regions that are told apart, and the steps of all layers.
const REGIONS_MAX: usize = 256;
const STEPS_MAX: usize = 64;

/// ID of a line: that of the event which began it.
pub type LineId = Uuid;
/// ID of a state. Those of one line ascend with time.
pub type StateId = Uuid;

/// The paths that a diff or merge covers. Agents decode this, so its encoding must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Scope {
    /// Absolute paths of files and directories; everything if empty.
    pub paths: Vec<String>,
    /// Glob patterns to leave out. One without `/` matches a name in any directory.
    pub excluded: Vec<String>,
}

/// A state of a line. Points sort by their time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Point {
    /// The state: nil for the start of the line, and the maximum for the present.
    pub state: StateId,
    /// The line.
    pub line: LineId,
}

/// A branch, rollback or merge.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Link {
    /// The first state that has the changes.
    pub to: Point,
    /// The state that they came from.
    pub from: Point,
    /// The paths that were taken.
    pub scope: Scope,
    /// Whether the user chose the base of the merge, which may have skipped earlier changes.
    pub has_given_base: bool,
}

/// A bounded set of links.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ancestry {
    /// The links, newest first.
    pub links: Vec<Link>,
    /// The time of the newest link that was dropped.
    pub forgotten_until: Option<StateId>,
}

/// An instruction for a stack of file trees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Pushes a copy of the files of a state.
    Open(Point),
    /// Pops a base and then a source, and merges the source into the tree that is then on top.
    Merge,
}

/// The base of some paths. Each layer replaces its scope in the result of the earlier ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layer {
    /// The paths.
    pub scope: Scope,
    /// The steps, which leave one tree on the stack.
    pub steps: Vec<Step>,
}

/// The reason why two states have no usable base.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoBase {
    /// No state is known that both descend from.
    #[error("no common ancestor is known for some paths")]
    Unrelated,
    /// The base would take too many steps.
    #[error("earlier merges have left too many different ancestors")]
    TooComplex,
}

impl Scope {
    /// Whether every path of `other` is certainly in this scope.
    fn contains(&self, other: &Self) -> bool {
        other.roots().all(|inner| self.roots().any(|outer| Path::new(inner).starts_with(outer)))
            && self.excluded.iter().all(|pattern| other.excluded.contains(pattern) || other.is_apart_from(pattern))
    }

    /// Whether a pattern is a plain absolute path that has nothing in common with this scope.
    fn is_apart_from(&self, pattern: &str) -> bool {
        pattern.starts_with('/')
            && !pattern.contains(['*', '?', '['])
            && self.roots().all(|root| !Path::new(root).starts_with(pattern) && !Path::new(pattern).starts_with(root))
    }

    fn intersection(&self, other: &Self) -> Option<Self> {
        let within = |inner: &Self, outer: &Self| -> Vec<String> {
            let is_inside = |path: &&str| outer.roots().any(|root| Path::new(path).starts_with(root));
            inner.roots().filter(is_inside).map(str::to_owned).collect()
        };
        let paths: BTreeSet<String> = within(self, other).into_iter().chain(within(other, self)).collect();
        let excluded: BTreeSet<String> = self.excluded.iter().chain(&other.excluded).cloned().collect();
        (!paths.is_empty()).then(|| Self { paths: paths.into_iter().collect(), excluded: excluded.into_iter().collect() })
    }

    fn roots(&self) -> impl Iterator<Item = &str> {
        self.paths.iter().map(String::as_str).chain(self.paths.is_empty().then_some("/"))
    }
}

impl Link {
    /// Returns the link by which a line begins with all files of a state.
    #[must_use]
    pub fn start(line: LineId, from: Point) -> Self {
        Self { to: Point { state: StateId::nil(), line }, from, scope: Scope::default(), has_given_base: false }
    }

    fn time(&self) -> StateId {
        std::cmp::max(self.to.state, self.from.state)
    }
}

impl Ancestry {
    /// Whether nothing was ever recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.links.is_empty() && self.forgotten_until.is_none()
    }

    /// Returns the links of both sets.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        let mut links: Vec<Link> = self.links.iter().chain(&other.links).cloned().collect();
        links.sort_by(|one, other| other.time().cmp(&one.time()).then_with(|| other.cmp(one)));
        links.dedup();
        Self { links, forgotten_until: self.forgotten_until.max(other.forgotten_until) }
    }

    /// Returns the set after a merge: with the merge's link and those of its source, and without the oldest beyond the limit.
    #[must_use]
    pub fn with_merge(&self, source: &Self, merge: Link) -> Self {
        let mut all = self.union(source).union(&Self { links: vec![merge], forgotten_until: None });
        let mut bytes = 0;
        let is_beyond_limit = |link: &Link| {
            bytes += LINK_BYTES + link.scope.paths.iter().chain(&link.scope.excluded).map(String::len).sum::<usize>();
            bytes > BYTES_MAX
        };
        if let Some(first) = all.links.iter().position(is_beyond_limit) {
            all.forgotten_until = all.forgotten_until.max(Some(all.links[first].time()));
            all.links.truncate(first);
        }
        all
    }

    /// Returns the layers that make up the base for a merge of `scope` between two states. The first layer has that scope. As in
    /// Git, several best common ancestors are merged with one another.
    ///
    /// # Errors
    /// [`NoBase`] if some paths have no common ancestor, or the base would take too much work.
    pub fn base(&self, one: Point, other: Point, scope: &Scope) -> Result<Vec<Layer>, NoBase> {
        let steps_with = |scopes: &BTreeSet<&Scope>| -> Result<Vec<Step>, NoBase> {
            let links: Vec<&Link> = self.links.iter().filter(|link| scopes.contains(&link.scope)).collect();
            let mut steps = Vec::new();
            add_steps(&links, &[one], &[other], &mut steps).map(|()| steps)
        };
        let all: BTreeSet<&Scope> = self.links.iter().map(|link| &link.scope).collect();
        let (whole, partial): (BTreeSet<&Scope>, BTreeSet<&Scope>) = all.iter().copied().partition(|of| of.contains(scope));
        let steps = steps_with(&whole)?;
        let is_uniform = matches!(steps[..], [Step::Open(base)] if self.is_base_of_all_paths(base, one, other, &whole));
        let mut layers = vec![(whole.clone(), Layer { scope: scope.clone(), steps })];
        if !is_uniform {
            for (scopes, region) in regions(scope, whole, &partial)? {
                let steps = steps_with(&scopes)?;
                let below = layers.iter().rfind(|(outer, _)| outer.is_subset(&scopes));
                if below.is_none_or(|(_, layer)| layer.steps != steps) {
                    layers.push((scopes, Layer { scope: region, steps }));
                }
            }
        }
        if layers.iter().map(|(_, layer)| layer.steps.len()).sum::<usize>() > STEPS_MAX {
            return Err(NoBase::TooComplex);
        }
        Ok(layers.into_iter().map(|(_, layer)| layer).collect())
    }

    /// Whether `base` is certain to stay the only best ancestor of two states, whichever links are added to those of the scopes
    /// in `whole`. This saves dividing the paths into regions, of which there may be too many.
    fn is_base_of_all_paths(&self, base: Point, one: Point, other: Point, whole: &BTreeSet<&Scope>) -> bool {
        // A narrower link would make a state an ancestor of the base only for its own paths.
        let whole_links: Vec<&Link> = self.links.iter().filter(|link| whole.contains(&link.scope)).collect();
        let before_base = reach(&whole_links, &[base]);

        // The base already has the changes of every link into those states.
        let later_links: Vec<&Link> = self.links.iter().filter(|link| !has_point(&before_base, link.to)).collect();
        common_ancestors(&later_links, &[one], &[other]).into_iter().all(|point| has_point(&before_base, point))
    }
}

/// The scopes that contain a region, and the region.
type Region<'a> = (BTreeSet<&'a Scope>, Scope);

/// Returns the intersections of `scope` with the combinations of `partial`. The last one that covers a path lists exactly the
/// scopes that cover it.
fn regions<'a>(scope: &Scope, whole: BTreeSet<&'a Scope>, partial: &BTreeSet<&'a Scope>) -> Result<Vec<Region<'a>>, NoBase> {
    let mut regions = vec![(whole, scope.clone())];
    for next in partial.iter().copied() {
        let mut inner = Vec::new();
        for (scopes, region) in &mut regions {
            if next.contains(region) {
                scopes.insert(next);
            } else if let Some(shared) = region.intersection(next) {
                inner.push((scopes.iter().copied().chain([next]).collect::<BTreeSet<_>>(), shared));
            }
        }
        regions.extend(inner);
        if regions.len() > REGIONS_MAX {
            return Err(NoBase::TooComplex);
        }
    }
    regions.sort_by_key(|(scopes, _)| scopes.len());
    Ok(regions)
}

/// Adds the steps that push the base of two sets of states.
fn add_steps(links: &[&Link], one: &[Point], other: &[Point], steps: &mut Vec<Step>) -> Result<(), NoBase> {
    let best = best_ancestors(links, one, other);
    for (index, point) in best.iter().enumerate() {
        if steps.len() >= STEPS_MAX {
            return Err(NoBase::TooComplex);
        }
        steps.push(Step::Open(*point));
        if index > 0 {
            add_steps(links, &best[..index], &[*point], steps)?;
            steps.push(Step::Merge);
        }
    }
    if best.is_empty() { Err(NoBase::Unrelated) } else { Ok(()) }
}

/// Returns the common ancestors from which no other common ancestor descends, oldest first.
fn best_ancestors(links: &[&Link], one: &[Point], other: &[Point]) -> Vec<Point> {
    let mut best: Vec<(Point, Reach)> = Vec::new();
    for point in common_ancestors(links, one, other).into_iter().rev() {
        if !best.iter().any(|(_, reached)| has_point(reached, point)) {
            // The clocks of different lines may disagree, so an older point can descend from a newer one.
            let reached = reach(links, &[point]);
            best.retain(|(newer, _)| !has_point(&reached, *newer));
            best.push((point, reached));
        }
    }
    best.into_iter().rev().map(|(point, _)| point).collect()
}

/// Returns the newest common ancestor on each line.
fn common_ancestors(links: &[&Link], one: &[Point], other: &[Point]) -> BTreeSet<Point> {
    let of_other = reach(links, other);
    let shared = |(line, state): (LineId, StateId)| Some(Point { state: state.min(*of_other.get(&line)?), line });
    reach(links, one).into_iter().filter_map(shared).collect()
}

/// The newest state of each line that some states descend from.
type Reach = BTreeMap<LineId, StateId>;

fn reach(links: &[&Link], points: &[Point]) -> Reach {
    let mut reached = Reach::new();
    let mut pending = points.to_vec();
    while let Some(point) = pending.pop() {
        if !has_point(&reached, point) {
            let known = reached.insert(point.line, point.state);
            let is_new = |to: Point| to.line == point.line && to.state <= point.state && Some(to.state) > known;
            pending.extend(links.iter().filter(|link| is_new(link.to)).map(|link| link.from));
        }
    }
    reached
}

fn has_point(reached: &Reach, point: Point) -> bool {
    reached.get(&point.line).is_some_and(|state| *state >= point.state)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(line: u128, state: u128) -> Point {
        Point { state: StateId::from_u128(state), line: LineId::from_u128(line) }
    }

    fn scope(paths: &[&str]) -> Scope {
        Scope { paths: paths.iter().map(|path| (*path).to_owned()).collect(), excluded: Vec::new() }
    }

    /// Returns the graph after these merges, in which lines 2 and 3 have branched from state 1 of line 1.
    fn graph(merges: impl IntoIterator<Item = (Point, Point, Scope)>) -> Ancestry {
        let links = [2, 3].map(|line| Link::start(LineId::from_u128(line), point(1, 1))).to_vec();
        merges.into_iter().fold(Ancestry { links, forgotten_until: None }, |graph, (from, to, scope)| {
            graph.with_merge(&Ancestry::default(), Link { to, from, scope, has_given_base: false })
        })
    }

    fn base(graph: &Ancestry, paths: &[&str]) -> Vec<Layer> {
        graph.base(point(1, u128::MAX), point(2, u128::MAX), &scope(paths)).unwrap()
    }

    #[test]
    fn a_narrow_merge_moves_the_ancestor_of_its_paths_only() {
        let graph = graph([(point(2, 5), point(1, 6), scope(&["/src/app/"]))]);
        let layer = |paths: &[&str], at| Layer { scope: scope(paths), steps: vec![Step::Open(at)] };
        assert_eq!(base(&graph, &["/src/app/a"]), [layer(&["/src/app/a"], point(2, 5))]);
        assert_eq!(base(&graph, &["/src/apple"]), [layer(&["/src/apple"], point(1, 1))]);
        assert_eq!(base(&graph, &[]), [layer(&[], point(1, 1)), layer(&["/src/app/"], point(2, 5))]);
    }

    #[test]
    fn several_best_ancestors_are_merged() {
        let merges = [(point(1, 2), point(2, 3)), (point(3, 4), point(1, 5)), (point(3, 6), point(2, 7))];
        let steps = [Step::Open(point(1, 2)), Step::Open(point(3, 4)), Step::Open(point(1, 1)), Step::Merge];
        assert_eq!(base(&graph(merges.map(|(from, to)| (from, to, scope(&[])))), &[])[0].steps, steps);
    }

    #[test]
    fn a_merge_of_other_paths_does_not_hide_an_ancestor() {
        // State 4 of line 2 descends from line 3 only in /a. Both lines get /b from line 3 later.
        let graph = graph([
            (point(3, 2), point(2, 3), scope(&["/a"])),
            (point(2, 4), point(1, 5), scope(&[])),
            (point(3, 2), point(1, 6), scope(&["/b"])),
            (point(3, 2), point(2, 7), scope(&["/b"])),
        ]);

        let steps = vec![Step::Open(point(3, 2)), Step::Open(point(2, 4)), Step::Open(point(1, 1)), Step::Merge];
        assert_eq!(base(&graph, &[])[1..], [Layer { scope: scope(&["/b"]), steps }]);
    }

    #[test]
    fn a_merge_of_all_paths_replaces_any_number_of_narrow_ones() {
        let directions = [(1, 2), (2, 1), (3, 1), (3, 2), (1, 3), (2, 3)];
        let narrow = (1..60).zip(directions.into_iter().cycle()).map(|(round, (source, target))| {
            let scope = Scope { paths: Vec::new(), excluded: vec![format!("*.{round}")] };
            (point(source, round * 2), point(target, round * 2 + 1), scope)
        });
        let graph = graph(narrow.chain([(point(2, 200), point(1, 201), scope(&[]))]));

        assert_eq!(base(&graph, &[]), [Layer { scope: scope(&[]), steps: vec![Step::Open(point(2, 200))] }]);
    }

    #[test]
    fn a_long_history_keeps_its_newest_links_and_knows_that_it_has_forgotten() {
        let graph = graph((1..1000).map(|round| (point(2, round * 2), point(1, round * 2 + 1), scope(&[]))));
        assert!(graph.links.len() == BYTES_MAX / LINK_BYTES && graph.forgotten_until.is_some());
        assert_eq!(base(&graph, &[])[0].steps, [Step::Open(point(2, 1998))]);
    }
}
