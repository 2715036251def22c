//! Scans of a parent and its child in one request.

use super::*;

const KEYS: usize = 30;

fn key(number: usize) -> String {
    format!("k{number:02}")
}

/// Returns a scene with two groups on one node, and a scan of both.
fn two_groups(mode: Mode) -> (Scene, NodeScan) {
    let mut scene = Scene::with(KeyspaceOptions::of(mode, 3));
    (0..KEYS).for_each(|number| scene.put(&key(number), "1"));
    let child = scene.split(PARENT);
    scene.pass(1_000);

    let source = if mode.is_ordered() { ScanSource::Log(None) } else { ScanSource::Leaderless(VersionVector::new()) };
    let keyspace = scene.world.keyspace();
    let group = |id| ScannedGroup {
        id,
        slots: Box::new(keyspace.slots.set_of(id)),
        source: source.clone(),
        from: Default::default(),
    };
    let query = ScanQuery::new(KeyRange::default(), 100, 1 << 20);
    (
        scene,
        NodeScan {
            level: Level::Eventual,
            quorum: 0,
            query,
            total_limit: 100,
            groups: vec![group(PARENT), group(child)],
        },
    )
}

fn pages(scene: &mut Scene, scan: &NodeScan) -> Option<Vec<GroupPage>> {
    match scene.ask_at(0, None, "k", Operation::Scan(Box::new(scan.clone())))? {
        Answer::Pages(pages) => Some(pages),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_node_returns_the_first_rows_of_all_groups_and_how_far_each_was_read() {
    for mode in [Mode::Sync, Mode::Leaderless] {
        let (mut scene, mut scan) = two_groups(mode);
        for (direction, limit) in [(Direction::Forward, 1), (Direction::Reverse, 7), (Direction::Forward, KEYS)] {
            scan.query.direction = direction;
            scan.total_limit = limit as u32;
            let pages = pages(&mut scene, &scan).unwrap();
            for (place, key) in direction.order(0..KEYS).map(key).map(Bytes::from).enumerate() {
                let page = pages.iter().find(|page| page.group == scene.world.keyspace().group_of(&key)).unwrap();
                let is_covered = page.next.as_ref().is_none_or(|next| direction.has_covered(next, &key));
                assert_eq!([page.keys().any(|found| *found == key), is_covered], [place < limit; 2], "{mode}: {key:?}");
            }
        }
    }
}

#[test]
fn a_group_that_fails_has_no_page() {
    let (mut scene, scan) = two_groups(Mode::Sync);
    let parent = scan.groups[0].clone();
    let by_old_map = ScannedGroup { slots: Box::new(SlotSet::ALL), ..parent.clone() };
    let behind_session = ScannedGroup { source: ScanSource::Log(Some(LogPosition::new(99, 999))), ..parent.clone() };
    let without_pin = ScannedGroup { source: ScanSource::Cut(CutId(7), GroupCut::default()), ..parent.clone() };
    let not_hosted = ScannedGroup { id: GroupId(0), ..parent };
    for failing in [by_old_map, behind_session, without_pin, not_hosted] {
        let mut scan = scan.clone();
        scan.groups[0] = failing;
        let served = Vec::from_iter(pages(&mut scene, &scan).unwrap().iter().map(|page| page.group));
        assert_eq!(served, [scan.groups[1].id]);
        while scan.groups.pop().is_some() {
            assert_eq!(pages(&mut scene, &scan), None);
        }
    }
}
