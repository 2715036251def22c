//! Counts a model of a keyspace, with splits and with pages that end after any round.

use super::*;
use fulcrum_test_support::Rng;
use fulcrum_types::Slot;

const SLOTS: u16 = 16;
const READ_KEYS: usize = 20;

/// The keys with their slots, and the owner of each slot.
struct Keyspace {
    keys: BTreeMap<Bytes, Slot>,
    owners: Vec<GroupId>,
    direction: Direction,
}

impl Keyspace {
    /// So many consecutive keys share a slot.
    fn new(rng: &mut Rng, partition: u16, direction: Direction) -> Self {
        let slots = Vec::from_iter((0..2_000).map(|_| Slot(rng.below(SLOTS.into()) as u16)));
        let keys = (0..2_000).map(|n: u16| (n.to_be_bytes().to_vec().into(), slots[usize::from(n / partition)]));
        Self { keys: keys.collect(), owners: (0..SLOTS).map(|slot| GroupId((slot % 4).into())).collect(), direction }
    }

    fn owners(&self) -> impl Iterator<Item = (GroupId, SlotSet)> {
        let mut groups = BTreeMap::<_, SlotSet>::new();
        for (slot, group) in (0..).zip(&self.owners) {
            groups.entry(*group).or_default().insert(Slot(slot));
        }
        groups.into_iter()
    }

    fn read(&self, range: &KeyRange, read: &CountRead) -> Run {
        let range = range.rest(self.direction, read.from.clone());
        let all = self.direction.order(self.keys.range::<Bytes, _>(range.bounds()));
        let mut keys = all.filter(|(_, slot)| read.slots.contains(**slot));
        let counted = keys.by_ref().take(READ_KEYS).count() as u32;
        Run { keys: counted, next: keys.next().map(|(key, _)| self.direction.before(key)) }
    }

    fn start(&self) -> Bytes {
        if self.direction == Direction::Forward { Bytes::from_static(&[0]) } else { Bytes::from_static(&[0xfe]) }
    }
}

#[test]
fn each_page_has_exactly_the_keys_before_its_end_beside_splits_and_lost_reads() {
    let mut pages = 0;
    for seed in 0..60 {
        let rng = &mut Rng::new(seed);
        let direction = Direction::reverse_if(seed % 2 == 0);
        let mut keyspace = Keyspace::new(rng, [1, 30, 700][seed as usize % 3], direction);

        let mut position = Some(keyspace.start());
        while let Some(start) = position {
            let mut runs = Runs::new(KeyRange::default(), direction, start.clone());
            loop {
                if rng.below(20) == 0 {
                    let slot = rng.below(SLOTS.into());
                    keyspace.owners[slot as usize] = GroupId(4 + slot);
                }
                runs.assign(keyspace.owners());
                for read in runs.plan().iter().filter(|_| rng.below(10) > 0) {
                    let run = keyspace.read(&runs.range(), read);
                    assert!(runs.advances(read, run.next.as_ref()));
                    runs.add(read, run);
                }
                assert!(runs.groups.values().all(|group| group.ahead.len() <= RUNS_AHEAD));
                runs.settle();
                if rng.below(4) == 0 {
                    runs.close();
                }
                if runs.is_complete() {
                    break;
                }
            }

            let covered = runs.range().rest(direction, start);
            assert_eq!(runs.keys(), keyspace.keys.range::<Bytes, _>(covered.bounds()).count() as u64, "seed {seed}");
            position = runs.end();
            pages += 1;
        }
    }
    assert!(pages > 300, "{pages}");
}

#[test]
fn a_response_must_advance_and_a_page_does_not_end_among_the_keys_of_locks() {
    let mut runs = Runs::new(KeyRange::default(), Direction::Forward, "a".into());
    runs.assign([(GroupId(1), SlotSet::ALL)].into_iter());
    let lock_key = Bytes::from_static(b"\xff\xff\xe6\xf5\xec\xe3\xf2\xf5\xed\xff\xec1");
    assert!(locks::is_lock_key(&lock_key));

    for (next, ends_page) in [(lock_key, false), (Bytes::from_static(b"\xff\xff\xff"), true)] {
        let read = runs.plan().remove(0);
        assert!(!runs.advances(&read, Some(&read.from)));
        runs.add(&read, Run { keys: 1, next: Some(next) });
        runs.settle();
        runs.close();
        assert_eq!(runs.is_complete(), ends_page);
    }
}
