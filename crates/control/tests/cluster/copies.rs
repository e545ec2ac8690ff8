//! Stored images: their accounting, their copies on disk, and placement by what nodes lack.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use control::catalog::Catalog;
use control::command::{Command, CommandResponse};
use control::leader::{Heard, tend};
use control::place::{Tier, Verdict, Wanted, ZONE, plan};
use control::state::node::{STORE_FREE, TEMPLATE_COPIES};
use control::state::{ImageFacts, ImageKey, JobSpec, Sketch, Spread};
use types::{Digest, Name, NodeId, Tenant};

use super::{Cluster, MIB, image_facts, key, machines, node, node_facts, profile, spec};

const GIB: u64 = 1 << 30;

/// Returns the sketch of an image that consists of these numbered extents.
fn sketch(extents: Range<u32>) -> Sketch {
    Sketch::of(extents.map(|extent| Digest::of(&extent.to_le_bytes())))
}

fn stored(extents: Range<u32>) -> ImageFacts {
    ImageFacts::stored(profile(1), GIB, 10 * MIB, sketch(extents))
}

impl Cluster {
    /// Creates nodes with stores. Node 1 holds the stored image 1, which has a template.
    pub(crate) fn with_stores(nodes: u128, copies: u8) -> Self {
        let mut cluster = Self::default();
        for number in 1..=nodes {
            cluster.register(number, 1, 10, &[]).unwrap();
            cluster.label(number, TEMPLATE_COPIES, &copies.to_string());
        }
        cluster.publish(key(1), stored(0..100), 1);
        cluster
    }

    pub(crate) fn label(&mut self, number: u128, name: &str, value: &str) {
        let mut facts = self.state.nodes[&node(number)].facts.clone();
        facts.labels.insert(name.to_owned(), value.to_owned());
        let incarnation = self.state.nodes[&node(number)].incarnation;
        self.run(Command::Register { node: node(number), incarnation, facts, images: Vec::new() }).unwrap();
    }

    fn publish(&mut self, key: ImageKey, facts: ImageFacts, on: u128) {
        let name = Name::parse(&format!("t{:.16}", key.digest.to_string())).unwrap();
        self.run(Command::AddImage { key: key.clone(), facts, node: node(on), incarnation: 1 }).unwrap();
        self.run(Command::PutTemplate { tenant: key.tenant, name, digest: key.digest }).unwrap();
    }

    /// Announces that a node has all of image 1.
    fn announce(&mut self, on: NodeId) {
        let facts = self.state.images[&key(1)].facts.clone();
        self.run(Command::AddImage { key: key(1), facts, node: on, incarnation: 1 }).unwrap();
    }

    pub(crate) fn copiers_of(&self, key: &ImageKey) -> Vec<NodeId> {
        let catalog = Catalog::of(&self.state);
        catalog.placement(&catalog.object_with(key).unwrap()).copiers
    }

    fn copiers(&self) -> Vec<NodeId> {
        self.copiers_of(&key(1))
    }

    fn sources(&self) -> Vec<NodeId> {
        let catalog = Catalog::of(&self.state);
        catalog.sources(&catalog.object_with(&key(1)).unwrap())
    }

    /// Returns the numbers of the nodes that must save their copy of image 1.
    fn keepers(&self) -> Vec<u128> {
        let catalog = Catalog::of(&self.state);
        let object = catalog.object_with(&key(1)).unwrap();
        let keepers = catalog.placement(&object).keepers;
        (1..=9).filter(|number| catalog.must_save(&object, &keepers, node(*number))).collect()
    }

    fn orders(&self) -> Vec<Command> {
        tend(&self.state, &Heard::since(self.now()), self.now())
    }

    fn drain(&mut self, number: u128, is_draining: bool) {
        self.run(Command::Drain { node: node(number), is_draining }).unwrap();
    }
}

#[test]
fn stored_images_reserve_no_memory() {
    let mut cluster = Cluster::with_stores(2, 1);
    for number in 0..300u32 {
        let key = ImageKey { tenant: Tenant::default(), digest: Digest::of(&number.to_le_bytes()) };
        cluster.publish(key, stored(number..number + 1), 1);
    }
    assert_eq!(cluster.state.usage()[&node(1)].memory_bytes, 0);
    // Each image is five times the memory of a node.
    let id = cluster.submit(spec(20));
    let [place] = &cluster.orders()[..] else { panic!("{:?}", cluster.orders()) };
    assert_eq!(cluster.run(place.clone()), Ok(CommandResponse::Placed { placed: 20, left: 0 }));
    assert_eq!(cluster.state.jobs[&id].tasks.counts().placed, 20);
}

/// Earlier versions ignore these labels. If they changed the outcome of an entry, the replicas would diverge.
#[test]
fn store_labels_do_not_change_how_entries_are_applied() {
    let run = |has_labels: bool| {
        let mut cluster = Cluster::new(2, 10);
        for number in (1..=2).filter(|_| has_labels) {
            cluster.label(number, TEMPLATE_COPIES, "2");
            cluster.label(number, STORE_FREE, "0");
        }
        cluster.publish(key(2), stored(0..100), 1);
        cluster.publish(key(3), ImageFacts { data_bytes: 150 * MIB, ..image_facts() }, 2);
        let grant = Command::GrantCapacity { node: node(2), incarnation: 1, resources: machines(6), lasts_ms: 1000 };
        let open = Command::Open { key: key(2), node: node(2), sources: vec![node(1)] };
        let answers = [cluster.open(2, &[1]), cluster.run(grant), cluster.run(open)];
        for id in cluster.state.nodes.clone().keys() {
            cluster.state.nodes.change(id, |node| node.facts.labels.clear());
        }
        (answers, cluster.state)
    };
    let (answers, state) = run(true);
    assert_eq!(answers.each_ref().map(Result::is_ok), [false, false, true], "only images of earlier versions need room");
    assert_eq!((answers, state), run(false));
}

#[test]
fn stored_facts_keep_the_size_and_the_sketch() {
    for (size, rounded) in [(0, 0), (1, MIB), (GIB, GIB), (512 * GIB + 1, 512 * GIB + MIB)] {
        let facts = ImageFacts::stored(profile(1), size, MIB, sketch(0..9));
        assert_eq!((facts.is_stored(), facts.size_bytes(), facts.sketch()), (true, rounded, Some(sketch(0..9))));
    }
    let empty = ImageFacts { data_bytes: 0, ..image_facts() };
    assert_eq!((empty.is_stored(), empty.sketch(), image_facts().size_bytes()), (false, None, 100 * MIB));
}

#[test]
fn sketches_tell_related_images_from_others() {
    let related = |shared: u32| {
        let is_related = |pair: &u32| {
            let start = pair * 1000;
            sketch(start..start + 100).is_related_to(sketch(start..start + shared))
        };
        (0..200).filter(is_related).count()
    };
    assert_eq!(related(100), 200);
    assert!(related(90) >= 180 && related(10) <= 4, "{} and {} of 200", related(90), related(10));
}

#[test]
fn template_is_copied_until_enough_nodes_hold_it() {
    let mut cluster = Cluster::with_stores(4, 2);
    let [second] = cluster.copiers()[..] else { panic!("{:?}", cluster.copiers()) };
    assert_eq!(cluster.sources(), [node(1)]);
    assert_eq!(cluster.orders(), [], "the image is not opened");
    cluster.announce(second);
    assert_eq!(cluster.copiers(), []);

    cluster.run(Command::Suspect { node: node(1), incarnation: 1 }).unwrap();
    assert_eq!(cluster.copiers(), [], "a suspected node may come back");
    cluster.lose(1);
    assert_eq!((cluster.copiers().len(), cluster.sources()), (1, vec![second]));

    cluster.label(2, TEMPLATE_COPIES, "3");
    assert_eq!(cluster.copiers().len(), 2, "the largest setting applies");
}

#[test]
fn copies_go_to_open_nodes_with_space_and_to_other_zones() {
    let mut cluster = Cluster::with_stores(5, 9);
    cluster.run(Command::Cordon { node: node(2), is_cordoned: true }).unwrap();
    cluster.label(3, STORE_FREE, &(GIB - 1).to_string());
    let mut facts = node_facts(7, 10);
    (facts.profile, facts.labels) = (profile(2), BTreeMap::from([(TEMPLATE_COPIES.to_owned(), "2".to_owned())]));
    cluster.run(Command::Register { node: node(7), incarnation: 1, facts, images: Vec::new() }).unwrap();
    cluster.label(1, ZONE, "a");
    for (near, far) in [(4, 5), (5, 4)] {
        cluster.label(near, ZONE, "a");
        cluster.label(far, ZONE, "b");
        assert_eq!(cluster.copiers(), [node(far), node(near)]);
    }
}

#[test]
fn related_templates_are_copied_to_the_same_node() {
    let mut cluster = Cluster::with_stores(9, 2);
    for number in 2..12 {
        cluster.publish(key(number), stored(0..100), 1);
        cluster.publish(key(number + 100), stored(u32::from(number) * 100..u32::from(number) * 101), 1);
    }
    assert!((2..12).all(|number| cluster.copiers_of(&key(number)) == cluster.copiers()));
    assert!((102..112).any(|number| cluster.copiers_of(&key(number)) != cluster.copiers()));
}

#[test]
fn only_templates_that_lack_a_copy_may_be_read_for_copying() {
    let mut cluster = Cluster::with_stores(3, 2);
    cluster.add_image(2, 1).unwrap();
    let may = |cluster: &Cluster, image, reader| Catalog::of(&cluster.state).may_copy(&key(image), node(reader));
    assert!(may(&cluster, 1, 3));
    assert!(!may(&cluster, 1, 9), "a stranger");
    assert!(!may(&cluster, 2, 3), "not a template");
    cluster.announce(node(2));
    assert!(!may(&cluster, 1, 3));
    assert!(!may(&Cluster::with_stores(3, 1), 1, 3));
}

#[test]
fn oldest_holders_keep_the_template_and_later_copies_are_spare() {
    let mut cluster = Cluster::with_stores(5, 2);
    for number in [4, 3, 2] {
        cluster.announce(node(number));
    }
    let spare = |cluster: &Cluster| -> Vec<u128> {
        (1..=5).filter(|number| Catalog::of(&cluster.state).is_spare(&key(1), node(*number))).collect()
    };
    assert_eq!((cluster.keepers(), spare(&cluster)), (vec![1, 4], vec![2, 3]));
    cluster.open(5, &[3]).unwrap();
    let id = cluster.submit(spec(1));
    cluster.place(id, &[(2, 0..1)]);
    assert_eq!(spare(&cluster), [], "one copy has a reader, and the other a task");
    cluster.run(Command::Cancel { job: id }).unwrap();
    cluster.has(5, 100);
    cluster.submit(JobSpec { replicas: 4, ..spec(1) });
    assert_eq!(spare(&cluster), [5]);
    cluster.lose(1);
    assert_eq!((cluster.keepers(), spare(&cluster)), (vec![3, 4], vec![]));
}

#[test]
fn drain_moves_stored_templates_from_disk_to_disk() {
    for copies in [1, 2] {
        let mut cluster = Cluster::with_stores(2, copies);
        assert_eq!(cluster.copiers().len(), usize::from(copies) - 1);
        cluster.drain(1, true);
        assert_eq!((cluster.copiers(), cluster.orders()), (vec![node(2)], vec![]));
        cluster.announce(node(2));
        assert_eq!(cluster.orders(), [Command::LetGo { key: key(1), node: node(1) }]);
    }
}

#[test]
fn drain_towards_full_nodes_does_not_move_templates_through_memory() {
    let mut cluster = Cluster::with_stores(2, 2);
    cluster.label(2, STORE_FREE, "0");
    assert_eq!(cluster.copiers(), []);
    cluster.drain(1, true);
    assert_eq!((cluster.copiers(), cluster.orders()), (vec![node(2)], vec![]));
}

#[test]
fn without_further_copies_templates_are_saved_only_when_nodes_leave() {
    for mut cluster in [Cluster::new(4, 10), Cluster::with_stores(4, 1)] {
        for other in [2, 3] {
            cluster.open(other, &[1]).unwrap();
        }
        cluster.has(3, 100);
        assert_eq!(cluster.keepers(), [], "the node that built it has it on disk and is not leaving");
        cluster.drain(1, true);
        assert_eq!((cluster.keepers(), cluster.copiers()), (vec![3], vec![]), "node 2 has no complete copy");
        cluster.has(2, 100);
        assert_eq!(cluster.keepers(), [2], "one is enough");
        cluster.drain(1, false);
        assert_eq!(cluster.keepers(), []);
        cluster.lose(4);
        cluster.run(Command::Remove { node: node(4) }).unwrap();
        assert_eq!(cluster.keepers(), [1], "the removed node may have had the only file");
    }
}

#[test]
fn copies_of_a_series_of_checkpoints_stay_on_one_node() {
    let mut cluster = Cluster::with_stores(5, 2);

    let mut copiers = BTreeSet::new();
    for step in 1000..1500u32 {
        let key = ImageKey { tenant: Tenant::default(), digest: Digest::of(&step.to_le_bytes()) };
        let facts = stored(step..step + 200);
        cluster.publish(key.clone(), facts.clone(), 1);

        let [copier] = cluster.copiers_of(&key)[..] else { panic!("step {step} does not have one copier") };
        cluster.run(Command::AddImage { key, facts, node: copier, incarnation: 1 }).unwrap();
        copiers.insert(copier);
    }
    assert_eq!(copiers.len(), 1);
}

#[test]
fn placement_prefers_related_images_and_avoids_full_disks() {
    let mut cluster = Cluster::with_stores(5, 1);
    cluster.label(2, STORE_FREE, &(GIB / 2).to_string());
    cluster.label(5, STORE_FREE, &(GIB / 2).to_string());
    cluster.publish(key(2), stored(0..100), 5);
    cluster.publish(key(3), stored(500..600), 3);
    // Tenants share no extents.
    cluster.publish(ImageKey { tenant: "other".parse().unwrap(), ..key(1) }, stored(0..100), 4);
    let (image, labels) = (key(1), BTreeMap::new());
    let wanted = Wanted { image: &image, count: 45, each: machines(1), spread: Spread::Spread, labels: &labels, not_on: None };
    let plan = plan(&cluster.state, &wanted);
    let expected =
        [(1, 10, Tier::Settled), (5, 10, Tier::Related), (3, 10, Tier::Near), (4, 10, Tier::Near), (2, 5, Tier::ShortOfDisk)];
    assert_eq!(plan.on, expected.map(|(number, count, _)| (node(number), count)));
    assert_eq!(
        plan.verdicts,
        expected.map(|(number, count, because)| (node(number), Verdict::Takes { count, because })).into()
    );
    assert_eq!(plan.opens.len(), 4);
}
