//! The scenario with faults. It has three phases:
//!
//! 1. Up to 16 processes in turn write and read at random. They meet crashes, power losses, I/O errors, a full disk, and
//!    damage that parity or a second copy can repair.
//! 2. The faults end. The idle store must repair all damage and free its garbage.
//! 3. Any file gets any damage. The store may report it, but must never return wrong data.
//!
//! The scenario `splits` adds forks, their cancellation, and kept slots to the first phase.

use super::driver::{Driver, IDLE_AFTER, Outcome, check_walk, files_in, key, table_bytes};
use super::model::{Change, Records, kept_slots};
use crate::os::os;
use crate::os::simulated::file_system::{PAGE_BYTES, ROOT, SharedInode};
use crate::os::simulated::machine::{INJECTED, Machine, with_disk};
use crate::*;
use fulcrum_cluster::Partitioning;
use fulcrum_types::{Direction, GroupId, KeyRange, SlotSet};
use std::collections::BTreeMap;

/// An idle store has this many times `idle_after` to repair and free its files.
const SETTLING_IDLE_PERIODS: u32 = 20;
/// The tables of an idle store take at most twice the live data, plus this many bytes.
const SLACK_BYTES: u64 = 8 * 1024;

struct Scenario<'a> {
    driver: &'a mut Driver,
    groups: u64,
    keys: u32,
    /// Values have fewer than 2 to this power bytes.
    value_bits: u32,
    /// The state at each pin. A crash may bring a released one back.
    pins: BTreeMap<PinId, Records>,
    /// The pins that were not released, and the last step before each.
    held_pins: BTreeMap<PinId, u64>,
    has_splits: bool,
    /// The child of the pending fork. Nothing may access it.
    child: Option<u64>,
}

pub(super) fn run(driver: &mut Driver) {
    play(driver, false);
}

pub(super) fn run_with_splits(driver: &mut Driver) {
    // A crash can lose the kept slots, and no log repeats them here.
    driver.has_unmergeable_runs = true;
    play(driver, true);
}

fn play(driver: &mut Driver, has_splits: bool) {
    let mut scenario = Scenario {
        groups: driver.random.u64(1..5) + u64::from(has_splits),
        keys: 1 << driver.random.u32(3..10),
        value_bits: driver.random.u32(7..15),
        pins: BTreeMap::new(),
        held_pins: BTreeMap::new(),
        has_splits,
        child: None,
        driver,
    };

    // Most runs are short, because each new run tries other options. Some are long, and collect more files.
    let most_processes = 1 << scenario.driver.random.u32(1..5);
    for _ in 0..scenario.driver.random.u32(1..=most_processes) {
        match scenario.run_process() {
            Ok(()) => {}
            Err(StorageError::Full { .. }) => assert!(with_disk(|disk| disk.was_ever_full())),
            Err(error) => assert!(error.to_string().contains(INJECTED), "no fault explains this error: {error}"),
        }
        scenario.child = None;
        if scenario.driver.random.u32(..3) == 0 { scenario.driver.kill() } else { scenario.driver.lose_power() }
    }

    scenario.settle().expect("the store must work after the faults");
    scenario.damage_any_file();
}

impl Scenario<'_> {
    /// A crash may lose a pin only together with the deferred changes after it, or if the disk had no room for it.
    fn start(&mut self) -> Outcome {
        self.driver.start()?;
        let (_, durable_step) = self.driver.steps();
        self.held_pins.retain(|id, step| {
            let is_found = self.driver.store().written_pin(id).is_some();
            assert!(is_found || durable_step <= *step || with_disk(|disk| disk.was_ever_full()), "{id:?} is lost");
            is_found
        });
        Ok(())
    }

    fn run_process(&mut self) -> Outcome {
        // This fault hits the recovery.
        if self.driver.random.u32(..4) == 0 {
            self.inject_fault();
        }
        self.start()?;

        let most_steps = 1 << self.driver.random.u32(1..8);
        for _ in 0..self.driver.random.u32(..most_steps) {
            self.write()?;
            let pause = IDLE_AFTER / (1 << self.driver.random.u32(..10));
            match self.driver.random.u32(..100) {
                0..45 => self.driver.await_batches()?,
                45..60 => self.driver.idle(pause)?,
                60..80 => self.read()?,
                80..83 => self.replace_pin()?,
                83..87 => self.inject_fault(),
                87..95 if self.has_splits => self.split()?,
                98.. => self.add_pins()?,
                _ => {}
            }
        }

        if self.driver.random.u32(..5) == 0 {
            self.driver.close()?;
        }
        Ok(())
    }

    /// Replaces one group by a fork of another, and divides the slots between them.
    fn split(&mut self) -> Outcome {
        let parent = self.driver.random.u64(1..=self.groups);
        let child = (parent + self.driver.random.u64(..self.groups - 1)) % self.groups + 1;
        self.child = Some(child);
        self.remove(child)?;
        if self.driver.random.bool() {
            // The removal reaches the tables, so the fork needs no checkpoint.
            self.driver.idle(IDLE_AFTER / 2)?;
            self.write()?;
        }
        if self.driver.random.u32(..4) == 0 {
            self.inject_fault();
        }

        let [for_parent, for_child] = self.driver.halves(parent, child);
        self.driver.fork(parent, child);
        self.driver.stage(Space::State, for_parent);
        let is_durable = self.await_fork(child)?;
        self.child = None;
        if !is_durable {
            return self.remove(child);
        }

        self.driver.check_range(Space::State, &group_range(GroupId(child)))?;
        self.driver.stage(Space::State, for_child);
        self.write()
    }

    /// Writes until the fork has ended, or gives up early. Returns whether the fork is durable.
    fn await_fork(&mut self, child: u64) -> Outcome<bool> {
        let deadline = os().now() + 30 * IDLE_AFTER;
        let rounds = if self.driver.random.u32(..4) == 0 { self.driver.random.u32(..6) } else { u32::MAX };
        for round in 0..rounds {
            self.write()?;
            self.driver.idle(IDLE_AFTER / 200 * round)?;
            match self.driver.poll_fork(child) {
                ForkProgress::Pending => assert!(os().now() < deadline, "a fork does not end"),
                ForkProgress::Durable => return Ok(true),
                ForkProgress::Failed => {
                    assert!(with_disk(|disk| disk.was_ever_full()), "a fork has failed on a disk with room");
                    break;
                }
            }
        }
        Ok(false)
    }

    fn remove(&mut self, group: u64) -> Outcome {
        for space in Space::ALL {
            self.driver.stage(space, Change::Remove(GroupId(group)));
        }
        self.driver.end_step(Durability::Synced)
    }

    /// Makes the slots of all groups disjoint, as a node does when it repeats the splits in its logs.
    fn finish_splits(&mut self) -> Outcome {
        let mut free = SlotSet::ALL;
        let slots_of =
            |group| kept_slots(self.driver.model.records(Space::State), group).map_or(free, |kept| kept.slots);
        let mut groups = Vec::from_iter((1..=self.groups).map(|group| (GroupId(group), slots_of(group))));
        groups.sort_by_key(|(_, slots)| slots.len());

        for (group, slots) in groups {
            let kept = KeptSlots { partitioning: Partitioning::HashTag, slots: slots & free };
            self.driver.stage(Space::State, Change::Retain(group, Box::new(kept)));
            free = free - slots;
        }
        self.driver.end_step(Durability::Synced)
    }

    fn inject_fault(&mut self) {
        let random = &mut self.driver.random;
        match random.u32(..5) {
            0 => with_disk(|disk| disk.crash_after(random.u64(1..50))),
            1 => with_disk(|disk| disk.fail_after(random.u64(1..50))),
            2 => with_disk(|disk| disk.fill(random.u64(..20_000), IDLE_AFTER / random.u32(1..5))),
            3 => damage_manifest_log(random),
            _ => {
                let mut intact = files_in("tables");
                intact.retain(|file| !file.lock().is_damaged && !file.lock().bytes.is_empty());
                if let Some(file) = random.choice(intact) {
                    file.lock().damage(if random.bool() { 1 } else { PAGE_BYTES }, random);
                }
            }
        }
    }

    /// Returns a range within one group. Its start serves as a random key.
    fn random_range(&mut self) -> (Space, KeyRange) {
        let random = &mut self.driver.random;
        let space = if random.u32(..3) > 0 { Space::State } else { *random.choice(&Space::ALL[..4]).unwrap() };
        let drawn = random.u64(1..=self.groups);
        let group = if Some(drawn) == self.child { drawn % self.groups + 1 } else { drawn };
        let first = random.u32(..self.keys);
        (space, KeyRange::new(key(group, first), key(group, random.u32(first + 1..=self.keys))))
    }

    fn write(&mut self) -> Outcome {
        for _ in 0..self.driver.random.u32(1..10) {
            let (space, range) = self.random_range();
            let random = &mut self.driver.random;
            let length = random.u32(..1 << self.value_bits) >> random.u32(..6);
            match random.u32(..50) {
                0 => self.driver.stage(space, Change::Clear(range)),
                1..14 => self.driver.stage(space, Change::Delete(range.start)),
                _ => self.driver.put(space, range.start, length as usize),
            }
        }

        let durability = self.driver.random.choice([Durability::Lazy, Durability::Written, Durability::Synced]);
        self.driver.end_step(durability.unwrap())
    }

    fn read(&mut self) -> Outcome {
        let (space, range) = self.random_range();
        self.driver.check_key(space, &range.start)?;
        self.driver.check_key(space, &range.end)?;
        self.driver.check_range(space, &range)
    }

    fn replace_pin(&mut self) -> Outcome {
        let group = GroupId(self.driver.random.u64(1..=self.groups));
        self.check_and_release_pins(group)?;
        self.pin(group);
        Ok(())
    }

    fn add_pins(&mut self) -> Outcome {
        for _ in 0..self.driver.random.u32(1..12) {
            let group = GroupId(self.driver.random.u64(1..=self.groups));
            self.pin(group);
            self.write()?;
        }
        Ok(())
    }

    fn pin(&mut self, group: GroupId) {
        let id = PinId { group, label: self.pins.len().to_string().into() };
        self.pins.insert(id.clone(), self.driver.model.records(Space::State).clone());
        self.held_pins.insert(id.clone(), self.driver.steps().0);
        self.driver.store().pin(id);
    }

    /// The snapshots must stay readable after their pins are gone.
    fn check_and_release_pins(&mut self, group: GroupId) -> Outcome {
        let snapshots = self.driver.store().pins(group);
        self.driver.store().unpin(group, None);
        self.held_pins.retain(|id, _| id.group != group);
        if !snapshots.is_empty() {
            self.driver.idle(IDLE_AFTER / 4)?;
        }
        for (id, snapshot) in snapshots {
            check_walk(&snapshot, &self.pins[&id], Space::State, &group_range(group), Direction::Forward)?;
        }
        Ok(())
    }

    fn settle(&mut self) -> Outcome {
        self.start()?;
        for group in 1..=self.groups {
            self.check_and_release_pins(GroupId(group))?;
        }
        if self.has_splits {
            self.finish_splits()?;
        }

        let limit = 2 * self.driver.model.live_bytes() + SLACK_BYTES;
        for _ in 0..SETTLING_IDLE_PERIODS {
            self.driver.idle(IDLE_AFTER)?;
            let has_damage = files_in("tables").iter().any(|file| file.lock().is_damaged);
            let has_orphaned_keys =
                (1..=self.groups).any(|group| self.driver.store().has_orphaned_keys(GroupId(group)));
            if !has_damage && !has_orphaned_keys && table_bytes() <= limit {
                return self.driver.check_all();
            }
        }
        assert!(table_bytes() <= limit, "idle tables take {} bytes, and the limit is {limit}", table_bytes());
        panic!("a file with damage or orphaned keys was not rewritten");
    }

    fn damage_any_file(&mut self) {
        // Damage may cost batches that were not synced, so sync all.
        self.write().unwrap();
        self.driver.end_step(Durability::Synced).unwrap();
        self.driver.await_batches().unwrap();
        self.driver.kill();

        let random = &mut self.driver.random;
        let folder = if random.bool() { "tables" } else { "" };
        if let Some(file) = random.choice(files_in(folder)) {
            file.lock().damage(1 << random.u32(..16), random);
        }

        if let Err(error) = self.driver.start() {
            assert!(matches!(error, StorageError::CorruptStore { .. } | StorageError::Unreadable { .. }), "{error}");
        }
    }
}

fn manifest_logs() -> Vec<SharedInode> {
    with_disk(|disk| {
        let logs = disk.files.list(ROOT.as_ref()).filter(|(path, _)| path.to_string_lossy().contains("manifest-"));
        logs.map(|(_, file)| file.clone()).collect()
    })
}

/// Damages one copy, unless another is still damaged.
fn damage_manifest_log(random: &mut fastrand::Rng) {
    let logs = manifest_logs();
    if logs.iter().all(|file| !file.lock().is_damaged)
        && let Some(file) = random.choice(logs)
    {
        file.lock().damage(1 << random.u32(..12), random);
    }
}

#[test]
fn an_idle_store_repairs_the_log_of_its_manifest() {
    Machine::new(0).enter();
    let mut driver = Driver::new();
    driver.start().unwrap();
    (1..30).for_each(|group| driver.put(Space::State, key(group, 0), 10));
    driver.close().unwrap();
    driver.start().unwrap();

    damage_manifest_log(&mut driver.random);
    driver.idle(SETTLING_IDLE_PERIODS * IDLE_AFTER).unwrap();
    assert_eq!(driver.store().counts().damaged_files, 1);
    assert!(manifest_logs().iter().all(|file| !file.lock().is_damaged));
}
