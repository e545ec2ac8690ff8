//! In random graphs of merges, each path gets the base that it would get in a graph of only the merges that cover it.

use std::path::Path;

use fastrand::Rng;
use types::ancestry::{Ancestry, LineId, Link, NoBase, Point, Scope, StateId};

const GRAPHS: u64 = 5000;
const FILES: [&str; 4] = ["/a/x/file", "/a/file", "/b/file", "/file"];

#[test]
fn each_path_gets_the_base_of_its_own_graph() {
    let first = std::env::var("FARFORK_SEED").map_or_else(|_| fastrand::u64(..1 << 60), |seed| seed.parse().unwrap());
    println!("FARFORK_SEED={first}");
    let [one, other] = [1, 2].map(|line| point(line, u128::MAX));

    let mut compared = 0;
    for seed in first..first + GRAPHS {
        let rng = &mut Rng::with_seed(seed);
        let graph = random_graph(rng);
        let scope = random_scope(rng);
        let layers = match graph.base(one, other, &scope) {
            Err(NoBase::TooComplex) => continue,
            layers => layers.unwrap(),
        };

        for file in FILES.into_iter().filter(|file| covers(&scope, file)) {
            let expected = graph_of_file(&graph, file).base(one, other, &Scope::default()).unwrap();
            let layer = layers.iter().rfind(|layer| covers(&layer.scope, file)).unwrap();
            assert_eq!(layer.steps, expected[0].steps, "FARFORK_SEED={seed}: {file} in {layers:?}");
            compared += 1;
        }
    }
    assert!(compared > GRAPHS, "only {compared} bases were compared");
}

fn point(line: u128, state: u128) -> Point {
    Point { state: StateId::from_u128(state), line: LineId::from_u128(line) }
}

/// Returns merges among three lines, two of which have branched from the first.
fn random_graph(rng: &mut Rng) -> Ancestry {
    let links = [2, 3].map(|line| Link::start(LineId::from_u128(line), point(1, 1))).to_vec();
    let mut graph = Ancestry { links, forgotten_until: None };

    let mut lines = [1, 2, 3];
    for round in 1..rng.u128(2..12) {
        rng.shuffle(&mut lines);
        let from = point(lines[0], round * 2);
        let to = point(lines[1], round * 2 + 1);
        graph = graph.with_merge(&Ancestry::default(), Link { to, from, scope: random_scope(rng), has_given_base: false });
    }
    graph
}

fn random_scope(rng: &mut Rng) -> Scope {
    let directory = vec![["/a", "/a/x", "/b"][rng.usize(..3)].to_owned()];
    match rng.u8(..3) {
        0 => Scope { paths: directory, excluded: Vec::new() },
        1 => Scope { paths: Vec::new(), excluded: directory },
        _ => Scope::default(),
    }
}

fn graph_of_file(graph: &Ancestry, file: &str) -> Ancestry {
    let covering = graph.links.iter().filter(|link| covers(&link.scope, file));
    let links = covering.map(|link| Link { scope: Scope::default(), ..link.clone() }).collect();
    Ancestry { links, forgotten_until: None }
}

fn covers(scope: &Scope, file: &str) -> bool {
    let is_below = |directory: &String| Path::new(file).starts_with(directory);
    (scope.paths.is_empty() || scope.paths.iter().any(is_below)) && !scope.excluded.iter().any(is_below)
}
