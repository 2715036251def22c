//! Every scale ends: while clients write faster than the move's rate, and after wrong clocks were corrected.

use super::*;

const HOUR_MS: u64 = 3_600_000;

impl Scene {
    fn of(mode: Mode) -> Self {
        let mut options = KeyspaceOptions::of(mode, 3);
        if mode == Mode::Leaderless {
            options.conflicts = Conflicts::LastWriterWins;
        }
        Self::with(0, options, 0)
    }

    /// Sends a put of 1,000 bytes that start with `number`. Returns the number of the request.
    fn send_put(&mut self, key: &str, number: u64) -> u64 {
        let map = self.world.map();
        let group = map.group_of(KEYSPACE, key.as_bytes()).unwrap();
        let primary = self.world.configurations[&group].primary;
        let put = write(key, Mutation::put(format!("{number:<1000}")), &Bytes::new());
        (self.world).request(&map, group, primary.unwrap_or(map.replicas(group)[0]), put)
    }

    /// Returns the value of a key and its expiry time.
    fn value(&mut self, key: &str) -> Option<(Bytes, u64)> {
        match self.ask(key, &get(key)) {
            Answer::Values(mut values) => values.remove(0).map(|one| (one.value, one.expires_at_ms)),
            Answer::Objects(objects) => (objects[0].values.first()).map(|one| (one.value.clone(), one.expires_at_ms)),
            other => panic!("{other:?}"),
        }
    }

    /// Writes `per_step` keys every 10 ms, from 500 ms before the driver starts until the scale has ended. Then checks
    /// the last acknowledged write of each key.
    fn finish_under_load(&mut self, per_step: u64, key_of: impl Fn(u64) -> String) {
        self.world.driver_returns_ms = self.world.ms + 500;
        let (began_ms, mut sent) = (self.world.ms, Vec::new());
        let mut round = (0, began_ms);
        while let Some(record) = self.record() {
            assert!(self.world.ms < began_ms + 20_000, "the scale does not end: {record:?}");
            if record.round != round.0 || record.sealed.is_empty() {
                round = (record.round, self.world.ms);
            }
            assert!(self.world.ms < round.1 + 3_000, "a router would end this seal");
            for _ in 0..per_step {
                let number = sent.len() as u64;
                sent.push(self.send_put(&key_of(number), number));
            }
            self.step();
        }
        self.pass(500);
        let mut last = std::collections::BTreeMap::new();
        for (number, id) in (0..).zip(sent) {
            let answer = self.world.replies[&id].as_ref().map(|answered| &answered.answer);
            if answer.is_ok_and(|answer| !matches!(answer, Answer::Written(results) if results[0].is_err())) {
                last.insert(key_of(number), number);
            }
        }
        assert!(last.len() >= 50, "only {} keys were written", last.len());
        for (key, number) in last {
            let value = self.value(&key).map(|(value, _)| value);
            assert_eq!(value, Some(format!("{number:<1000}").into()), "{key}");
        }
    }
}

#[test]
fn a_scale_ends_under_appends() {
    for mode in [Mode::Raft, Mode::Leaderless] {
        let mut scene = Scene::of(mode);
        scene.world.settings.burst_bytes = 8_000;
        scene.scale(2);
        scene.finish_under_load(2, |number| format!("event/{number:09}"));
    }
}

#[test]
fn a_scale_ends_while_one_slot_is_overwritten_faster_than_pages_are_copied() {
    for mode in [Mode::Raft, Mode::Leaderless] {
        let mut scene = Scene::of(mode);
        scene.world.settings.burst_bytes = 1_000;
        scene.world.settings.batch_slots = 512;
        let tag = scene.begin_move();
        scene.finish_under_load(1, |number| format!("{{{tag}}}{}", number % 100));
    }
}

#[test]
fn values_keep_their_time_to_live_between_groups_whose_times_differ_by_hours() {
    let mut scene = Scene::of(Mode::Raft);
    scene.world.all_ahead_ms = 2 * HOUR_MS;
    scene.pass(1_000);
    scene.put("wakes the group", "1");
    scene.pass(500);
    scene.world.all_ahead_ms = 0;
    let key = scene.begin_move();
    let (value, ttl) = (Bytes::from("1"), Some(std::time::Duration::from_secs(600)));
    scene.write(&key, Mutation::Put { value, ttl }, &Bytes::new());
    let due_ms = at(scene.world.ms).wall_ms + 600_000;
    let expect_expiry = |scene: &mut Scene, expected_ms: u64| {
        let (_, expires_at_ms) = scene.value(&key).expect("the value has expired early");
        assert!(expires_at_ms.abs_diff(expected_ms) < 1_000, "{expires_at_ms} is not {expected_ms}");
    };
    expect_expiry(&mut scene, due_ms + 2 * HOUR_MS);

    scene.world.driver_returns_ms = 0;
    scene.complete();
    expect_expiry(&mut scene, due_ms);
    let now = at(scene.world.ms);
    let times = scene.world.nodes.values().filter_map(|node| node.group_times(now.mono));
    let oldest_ms = times.map(|(oldest_ms, _)| oldest_ms).min().unwrap();
    assert!(oldest_ms > now.wall_ms + HOUR_MS, "routers would issue expired ids once the source is removed");

    scene.scale(1);
    scene.complete();
    expect_expiry(&mut scene, due_ms + 2 * HOUR_MS);
}
