//! Random sequences of edits, branches and merges among three machines, against Git.
//!
//! Git cannot merge a part of a tree, so each top-level directory has a history of its own there.

use types::ancestry::{Ancestry, Layer, LineId, Link, Point, StateId, Step};

use super::*;

const DIRECTORIES: [&str; 2] = ["/a", "/b"];
const SEQUENCES: u64 = 25;
const OPERATIONS: usize = 50;

#[derive(Clone)]
struct Machine {
    line: LineId,
    files: Files,
    ancestry: Ancestry,
    /// The number of the newest commit of each directory.
    commits: [u64; 2],
}

#[derive(Default)]
struct World {
    repository: PathBuf,
    /// The commits that Git has not got yet.
    script: Vec<u8>,
    clock: u64,
    states: BTreeMap<Point, Files>,
    /// Numbers of the merges that were compared: all, those with several best ancestors, and those with several layers.
    counts: [usize; 3],
}

impl World {
    fn tick(&mut self) -> StateId {
        self.clock += 1;
        StateId::from_u128(self.clock.into())
    }

    fn commit(&mut self, files: &Files, directory: usize, parents: &[u64]) -> u64 {
        self.clock += 1;
        let number = self.clock;
        self.script.extend(format!("commit refs/heads/c{number}\ncommitter a <a> {number} +0000\ndata 0\n").bytes());
        for (command, parent) in ["from", "merge"].into_iter().zip(parents) {
            self.script.extend(format!("{command} refs/heads/c{parent}\n").bytes());
        }
        add_files(&mut self.script, &part(files, directory));
        number
    }

    /// Commits a machine's files, and returns a new point for that state.
    fn mark(&mut self, machine: &mut Machine) -> Point {
        machine.commits = [0, 1].map(|directory| self.commit(&machine.files, directory, &[machine.commits[directory]]));
        Point { state: self.tick(), line: machine.line }
    }

    fn branch(&mut self, parent: &mut Machine) -> Machine {
        let point = self.mark(parent);
        self.states.insert(point, parent.files.clone());
        let line = self.tick();
        let start = Ancestry { links: vec![Link::start(line, point)], forgotten_until: None };
        Machine { line, ancestry: parent.ancestry.union(&start), ..parent.clone() }
    }

    /// Returns the files of a base, or `None` if its ancestors conflict with one another.
    fn base(&self, layers: &[Layer]) -> Option<Files> {
        let mut base: Option<Files> = None;
        for layer in layers {
            let mut stack: Vec<Files> = Vec::new();
            for step in &layer.steps {
                let files = match step {
                    Step::Open(point) => self.states[point].clone(),
                    Step::Merge => {
                        let [ancestor, theirs, ours] = [(); 3].map(|()| stack.pop().unwrap());
                        merged([&ancestor, &ours, &theirs], &layer.scope, None)?
                    }
                };
                stack.push(files);
            }
            let files = stack.pop().unwrap();
            base = Some(match base {
                Some(below) => copied(&below, &files, &layer.scope),
                None => files,
            });
        }
        base
    }

    /// Returns Git's merge of these directories, or `None` for a conflict.
    fn expected(&mut self, source: &Machine, target: &Machine, directories: &[usize]) -> Option<Files> {
        import(&self.repository, &std::mem::take(&mut self.script));
        let mut files = target.files.clone();
        for directory in directories {
            let [ours, theirs] = [target, source].map(|machine| format!("c{}", machine.commits[*directory]));
            files.retain(|path, _| !is_within(path, DIRECTORIES[*directory].as_bytes()));
            files.extend(merge_branches(&self.repository, &ours, &theirs)?);
        }
        Some(files)
    }

    fn merge(&mut self, source: &mut Machine, target: &mut Machine, rng: &mut Rng) {
        let (scope, directories) = random_scope(rng);
        let from = self.mark(source);
        let ours = self.mark(target);
        let layers = source.ancestry.union(&target.ancestry).base(from, ours, &scope).unwrap_or_default();
        // A node warns in these cases.
        let Some(base) = self.base(&layers) else { return };
        let result = merged([&base, &target.files, &source.files], &scope, None);
        assert_eq!(result, self.expected(source, target, &directories), "{scope:?} from {layers:?}");
        self.counts[0] += 1;
        self.counts[1] += usize::from(layers.iter().any(|layer| layer.steps.len() > 1));
        self.counts[2] += usize::from(layers.len() > 1);
        target.files = match result {
            Some(files) => files,
            None if rng.bool() => return,
            None => merged([&base, &target.files, &source.files], &scope, rng.choice([Side::Ours, Side::Theirs])).unwrap(),
        };
        for directory in directories {
            let parents = [target.commits[directory], source.commits[directory]];
            target.commits[directory] = self.commit(&target.files, directory, &parents);
        }
        self.states.insert(from, copied(&base, &source.files, &scope));
        let to = Point { state: self.tick(), line: target.line };
        target.ancestry = target.ancestry.with_merge(&source.ancestry, Link { to, from, scope, has_given_base: false });
    }
}

fn part(files: &Files, directory: usize) -> Files {
    let mut part = files.clone();
    part.retain(|path, _| is_within(path, DIRECTORIES[directory].as_bytes()));
    part
}

/// Merges real directories. Returns `None` for a conflict.
fn merged(all: [&Files; 3], scope: &Scope, winner: Option<Side>) -> Option<Files> {
    let sides = Sides::new(all);
    let conflicts = sides.merge_into(&mut sides.tree(1), scope, winner).unwrap();
    conflicts.is_empty().then(|| sides.ours())
}

fn copied(target: &Files, source: &Files, scope: &Scope) -> Files {
    merged([target, target, source], scope, Some(Side::Theirs)).unwrap()
}

/// Returns a scope, and the directories that it covers.
fn random_scope(rng: &mut Rng) -> (Scope, Vec<usize>) {
    let directory = rng.usize(..2);
    let named = vec![DIRECTORIES[directory].to_owned()];
    match rng.u8(..6) {
        0 => (Scope { paths: named, excluded: Vec::new() }, vec![directory]),
        1 => (Scope { paths: Vec::new(), excluded: named }, vec![1 - directory]),
        _ => (Scope::default(), vec![0, 1]),
    }
}

/// Adds or removes a file, or toggles one of its lines. There are few possible states, so changes are often undone.
fn edit(files: &mut Files, rng: &mut Rng) {
    let name = format!("{}/{}", DIRECTORIES[rng.usize(..2)], rng.u8(..3));
    let path = name.clone().into_bytes();
    let Some((_, content)) = files.remove(&path) else {
        // `git merge-tree` would take files with the same lines for renames.
        let text = "0 off\na\nb\n1 off\nc\nd\n2 off\n".replace('\n', &format!(" in {name}\n"));
        files.insert(path, (FILE, text.into_bytes()));
        return;
    };
    if rng.u8(..4) > 0 {
        let text = String::from_utf8(content).unwrap();
        let line = rng.u8(..3);
        let [on, off] = ["on", "off"].map(|value| format!("{line} {value}"));
        let text = if text.contains(&on) { text.replace(&on, &off) } else { text.replace(&off, &on) };
        files.insert(path, (FILE, text.into_bytes()));
    }
}

#[test]
fn sequences_of_merges_among_three_machines_agree_with_git() {
    let first = std::env::var("FARFORK_SEED").map_or_else(|_| fastrand::u64(..1 << 60), |seed| seed.parse().unwrap());
    let repository = tempfile::tempdir().unwrap();
    let mut world = World { repository: repository.path().to_owned(), ..World::default() };
    for seed in first..first + SEQUENCES {
        println!("FARFORK_SEED={seed}");
        let rng = &mut Rng::with_seed(seed);
        let mut start = files(&[("/a/kept", "a"), ("/b/kept", "b")]);
        (0..8).for_each(|_| edit(&mut start, rng));
        let commits = [0, 1].map(|directory| world.commit(&start, directory, &[]));
        let mut root = Machine { line: world.tick(), files: start, ancestry: Ancestry::default(), commits };
        let mut machines = [world.branch(&mut root), world.branch(&mut root), root];
        for _ in 0..OPERATIONS {
            rng.shuffle(&mut machines);
            let [one, other, _] = &mut machines;
            match rng.u8(..20) {
                0 => *other = world.branch(one),
                1..9 => world.merge(one, other, rng),
                _ => edit(&mut one.files, rng),
            }
        }
    }
    let [all, criss_cross, layered] = world.counts;
    println!("of {all} merges, {criss_cross} had several best ancestors, and {layered} several layers");
    assert!(all > 300 && criss_cross > 5 && layered > 30, "FARFORK_SEED={first}");
}
