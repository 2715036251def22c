//! Tests when a node deletes the data of a group that is no longer placed on it.

use super::*;
use fulcrum_placement::AddKeyspace;

#[test]
fn the_data_of_a_removed_group_is_deleted() {
    let disk = MemoryDisk::new();
    earlier_incarnation(&disk, Fsync::Always, true);
    let mut bench = Bench::on(disk, options(Mode::Sync, Fsync::Always));
    let mut without = map(options(Mode::Sync, Fsync::Always));
    without.remove_keyspace("data").unwrap();
    bench.handle(1, Event::Map(Arc::new(without.with_version(MapVersion(2)))));
    // The data is deleted only after the removal of the group is durable.
    bench.run(2..10);
    let removed = |o: &Output| matches!(o, Output::Observed(Observation::ReplicaRemoved { group: GROUP }));
    assert!(bench.out.iter().any(removed));
    assert_eq!(bench.node.status().replicas, 0);
    bench.node.close().unwrap();
    while bench.disk.complete().is_some() {}
    for space in fulcrum_storage::Space::ALL {
        assert_eq!(bench.disk.dump(space), [], "{space:?}");
    }
}

/// Prepares `disk` with data from an earlier run of the node. That run stores a group configuration of version 5, which
/// lists this node as a replica.
fn listed_incarnation(disk: &MemoryDisk) {
    let mut bench = Bench::on(disk.clone(), options(Mode::Sync, Fsync::Always));
    let configuration = GroupConfiguration {
        version: ConfigVersion(5),
        replicas: vec![ME, NodeId(2), NodeId(3)],
        ..GroupConfiguration::default()
    };
    let state = HardState { data: DataId(5), configuration, ..HardState::default() };
    let change = LogChange::HardState(state);
    bench.effects(0, vec![Effect::Write { id: WriteId(1), change }, append(2, 1, 1, &[put("a", "1")])]);
    bench.sync(1);
    bench.node.close().unwrap();
    while disk.complete().is_some() {}
}

/// A cluster map of this version that places the group on other nodes.
fn elsewhere(version: u64) -> Event {
    let mut map = map(options(Mode::Sync, Fsync::Always));
    let info = NodeInfo::new("127.0.0.1:4");
    map.set_node(NodeId(4), info);
    map.add_keyspace("later", options(Mode::Sync, Fsync::Always)).unwrap();
    for group in [GROUP, GROUP.next()] {
        assert!(map.set_replicas(group, vec![NodeId(2), NodeId(3), NodeId(4)]));
    }
    Event::Map(Arc::new(map.with_version(MapVersion(version))))
}

#[test]
fn a_map_older_than_the_configuration_deletes_no_data() {
    let disk = MemoryDisk::new();
    listed_incarnation(&disk);
    let mut bench = Bench::bare(disk);
    // A slow member of the metadata store can return an old cluster map first. The old map does not place the group on
    // this node yet, but the node must keep the group's data.
    bench.handle(0, elsewhere(4));
    for ms in 1..5 {
        bench.tick(ms);
    }
    let placed = map(options(Mode::Sync, Fsync::Always)).with_version(MapVersion(5));
    bench.handle(5, Event::Map(Arc::new(placed)));
    assert_eq!(restored(&bench), (DataId(5), vec![Index(1)], Index(0)));
    // A map that is newer than the replica's configuration and places the group elsewhere lets the node delete the
    // data.
    bench.handle(6, elsewhere(6));
    assert_eq!(bench.node.status().replicas, 0);
    let placed = map(options(Mode::Sync, Fsync::Always)).with_version(MapVersion(7));
    bench.handle(7, Event::Map(Arc::new(placed)));
    assert_ne!(restored(&bench).0, DataId(5));
}

#[test]
fn the_data_of_an_unreadable_keyspace_is_kept() {
    let readable = |version| map(options(Mode::Sync, Fsync::Always)).with_version(MapVersion(version));
    let unreadable = |version| {
        let mut map = readable(version);
        let keyspace = fulcrum_cluster::map::UnreadableKeyspace {
            name: "data".into(),
            reason: "damaged".into(),
            groups: Vec::new(),
        };
        map.insert_unreadable(map.groups()[&GROUP].keyspace, keyspace);
        map
    };
    let disk = MemoryDisk::new();
    listed_incarnation(&disk);
    let mut bench = Bench::bare(disk);
    // The keyspace is unreadable at the start of the node, and later while its replica runs.
    for (ms, map) in (0..).zip([unreadable(6), readable(7), unreadable(8), readable(9)]) {
        bench.handle(ms, Event::Map(Arc::new(map)));
        bench.tick(ms);
    }
    assert_eq!(restored(&bench), (DataId(5), vec![Index(1)], Index(0)));
}

#[test]
fn a_loss_certificate_is_kept_until_its_group_is_dropped() {
    let disk = MemoryDisk::new();
    let mut bench = Bench::on(disk.clone(), options(Mode::Async, Fsync::Always));
    let change = LogChange::Diverged(divergence());
    bench.effects(0, vec![Effect::Write { id: WriteId(1), change }]);
    bench.sync(1);

    bench.handle(2, elsewhere(6));
    bench.run(3..8);
    assert_eq!(bench.node.status().replicas, 0);
    assert_eq!(bench.node.certificates().unwrap().len(), 1);
    bench.node.close().unwrap();
    while disk.complete().is_some() {}
    let mut bench = Bench::bare(disk);
    bench.handle(0, elsewhere(6));
    assert_eq!(bench.node.certificates().unwrap().len(), 1, "the certificate must survive a restart");
    let mut dropped = map(options(Mode::Async, Fsync::Always));
    dropped.add_keyspace("later", options(Mode::Sync, Fsync::Always)).unwrap();
    dropped.remove_keyspace("data").unwrap();
    bench.handle(1, Event::Map(Arc::new(dropped.with_version(MapVersion(7)))));
    bench.run(2..7);
    assert_eq!(bench.node.certificates().unwrap(), []);
}

#[test]
fn an_older_map_is_ignored() {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    let mut without = map(options(Mode::Sync, Fsync::Always));
    without.remove_keyspace("data").unwrap();
    bench.handle(1, Event::Map(Arc::new(without.with_version(MapVersion(1)))));
    assert_eq!(bench.node.status().replicas, 1);
}

/// Prepares `disk` with data from an earlier run in which the node led epoch 1 of an `async` group. The replica may
/// therefore have lost writes to report.
fn incarnation_that_led(disk: &MemoryDisk) -> HardState {
    let configuration = GroupConfiguration {
        version: ConfigVersion(5),
        epoch: Epoch(1),
        primary: Some(ME),
        replicas: vec![ME, NodeId(2), NodeId(3)],
        ..GroupConfiguration::default()
    };
    let state = HardState { data: DataId(5), configuration, epoch: Epoch(1), led: Epoch(1), ..HardState::default() };
    incarnation(disk, Mode::Async, state)
}

/// Starts a node on `disk`, writes this hard state, and shuts the node down cleanly.
fn incarnation(disk: &MemoryDisk, mode: Mode, state: HardState) -> HardState {
    let mut bench = Bench::on(disk.clone(), options(mode, Fsync::Always));
    let change = LogChange::HardState(state.clone());
    bench.effects(0, vec![Effect::Write { id: WriteId(1), change }]);
    bench.sync(1);
    bench.node.close().unwrap();
    while disk.complete().is_some() {}
    state
}

/// Like [`elsewhere`], but for a keyspace with the given mode.
fn replaced(mode: Mode, version: u64) -> Event {
    let mut map = map(options(mode, Fsync::Always));
    let info = NodeInfo::new("127.0.0.1:4");
    map.set_node(NodeId(4), info);
    assert!(map.set_replicas(GROUP, vec![NodeId(2), NodeId(3), NodeId(4)]));
    Event::Map(Arc::new(map.with_version(MapVersion(version))))
}

#[test]
fn a_replaced_replica_reports_its_losses_before_it_is_removed() {
    let disk = MemoryDisk::new();
    let led = incarnation_that_led(&disk);
    let mut bench = Bench::bare(disk);
    bench.handle(0, replaced(Mode::Async, 6));
    for ms in 1..20 {
        bench.tick(ms);
    }
    assert_eq!(bench.node.status().replicas, 1, "the replica must stay until it has reported its losses");
    assert_eq!(
        bench.node.readiness(at(20), true),
        Ok(()),
        "a replica that only reports losses must not affect readiness"
    );
    let reported = HardState { led: Epoch::ZERO, ..led };
    let losses = LogChange::Diverged(divergence());
    let writes = [(1, losses), (2, LogChange::HardState(reported))];
    let effect = |(id, change)| Effect::Write { id: WriteId(id), change };
    bench.effects(20, writes.into_iter().map(effect).collect());
    bench.run(21..30);
    assert_eq!(bench.node.status().replicas, 0);
    assert_eq!(bench.node.certificates().unwrap().len(), 1);
}

#[test]
fn a_pending_loss_report_of_a_dropped_group_keeps_no_data() {
    let disk = MemoryDisk::new();
    incarnation_that_led(&disk);
    let mut bench = Bench::bare(disk);
    bench.handle(0, replaced(Mode::Async, 6));
    assert_eq!(bench.node.status().replicas, 1);
    let mut dropped = map(options(Mode::Async, Fsync::Always));
    dropped.remove_keyspace("data").unwrap();
    bench.handle(1, Event::Map(Arc::new(dropped.with_version(MapVersion(7)))));
    assert_eq!(bench.node.status().replicas, 0);
}

#[test]
fn a_voter_stays_until_its_group_has_removed_it() {
    let disk = MemoryDisk::new();
    let configuration = GroupConfiguration {
        version: ConfigVersion::first_of(Epoch(1)),
        epoch: Epoch(1),
        primary: Some(NodeId(2)),
        in_sync: vec![Member::new(ME, 5), Member::new(2, 6), Member::new(3, 7)],
        replicas: vec![ME, NodeId(2), NodeId(3)],
        replicas_version: ConfigVersion(5),
        ..GroupConfiguration::default()
    };
    let voter = HardState { data: DataId(5), configuration, epoch: Epoch(1), led: Epoch(1), ..HardState::default() };
    let voter = incarnation(&disk, Mode::Raft, voter);
    let mut bench = Bench::bare(disk);
    bench.handle(0, replaced(Mode::Raft, 6));
    for ms in 1..20 {
        bench.tick(ms);
    }
    assert_eq!(bench.node.status().replicas, 1, "the group may need this voter for a majority");
    assert_eq!(restored(&bench), (DataId(5), vec![], Index(0)));
    let configuration = GroupConfiguration {
        version: voter.configuration.version.next(),
        in_sync: voter.configuration.in_sync[1..].to_vec(),
        replicas: vec![NodeId(2), NodeId(3), NodeId(4)],
        replicas_version: ConfigVersion(6),
        ..voter.configuration.clone()
    };
    let removed = LogChange::HardState(HardState { configuration, ..voter });
    bench.effects(20, vec![Effect::Write { id: WriteId(1), change: removed }]);
    bench.run(21..30);
    // The replica is removed although it once led an epoch. Unlike a former `async` primary, a former voter need not
    // stay to report lost writes.
    assert_eq!(bench.node.status().replicas, 0);
}

#[test]
fn a_removed_replica_stays_if_its_log_ends_before_a_forced_start() {
    for (unverified, replicas) in [(Epoch(1), 0), (Epoch(2), 1)] {
        let mut bench = Bench::on(MemoryDisk::new(), options(Mode::Sync, Fsync::Always));
        let configuration = GroupConfiguration { unverified, ..GroupConfiguration::default() };
        let epoch_starts = vec![(Epoch(1), Index(1))];
        let state = HardState { data: DataId(5), configuration, epoch_starts, ..HardState::default() };
        bench.effects(0, vec![Effect::Write { id: WriteId(1), change: LogChange::HardState(state) }]);
        bench.sync(1);
        bench.handle(2, elsewhere(6));
        assert_eq!(bench.node.status().replicas, replicas);
    }
}
