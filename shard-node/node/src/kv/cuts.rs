//! The pins of consistent cuts at one replica, which backups and snapshots read.
//!
//! **Guarantees.** A pin contains all entries up to its `Pause` or `Pin` entry, and no later ones. It ends with
//! its last reader, or [`PIN_LEASE`] after the last `Keep` entry, because it keeps overwritten data on the disk. A
//! primary without room for a pin rejects the pause. Replicas pin an accepted pause up to twice the limits,
//! because other pauses can precede it in the log. Beyond that, readers use other replicas. At the limit of
//! pins, a snapshot displaces only one that seems abandoned, or one of the access token that has most of them.
//! Whole reads have the same rule, with [limits of their own](read_pins). [`single_pins`] has the pins without a pause.
//! `node/disk_space/priorities.rs` decides which pins end on a filling disk.
//!
//! **Protocol.** The steps of a cut are log entries, so that all replicas have the same pins. `state_machine/cut.rs`
//! describes their effect on the group. A read carries the id of its reader and the position of the pause, so it never
//! sees another cut. Pins survive a restart, which renews their lease.

pub(crate) mod read_pins;
mod single_pins;

pub(crate) use single_pins::PinPlan;

use super::replica::{LocalReplica, invalid, scan_bounds};
use super::state_machine::{Command, PinnedState};
use crate::context::NodeContext;
use crate::timers::{ABANDONED_AFTER, KEEP_SHARED_FOR, PAUSE_MAX, SNAPSHOT_AGE_MAX, SNAPSHOT_LASTS_AFTER};
use bytes::Bytes;
use fulcrum_cluster::key::validate_keys;
use fulcrum_storage::{Generation, PinId, PinRoom, StorageError, Store, StoreSnapshot};
use fulcrum_types::cut::{PIN_LEASE, READ_KEEP_EVERY, READ_PIN_LEASE};
use fulcrum_types::{
    Answer, ClusterVersion, CutAnswer, CutId, CutPause, CutPoint, CutRead, CutRetention, CutScope, CutStep, Entry,
    GroupId, Index, Level, Mono, PAUSE_FOREVER, Payload, Query, ReplicatedTime, RequestError, ScanQuery, TransactionId,
    codec,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of pins for backups.
pub(crate) const BACKUPS_MAX: usize = 4;
/// Maximum number of those with a restricted id. The others remain for backups of the whole cluster.
const RESTRICTED_BACKUPS_MAX: usize = 2;
/// Maximum number of pins for snapshots. Many snapshots can share each of them.
pub(crate) const SNAPSHOT_PINS_MAX: usize = 256;
/// From half of that number on, routers wait this long before each cut, so that more snapshots share it.
const CROWDED_REST: Duration = Duration::from_millis(250);
/// Maximum number of verdicts that one entry reads.
const VERDICTS_MAX: usize = 16_384;
/// Limits the `Keep` and `End` entries of unknown readers.
const UNKNOWN_KEEP_RATE: Rate = Rate { every: Duration::from_millis(20), burst: Duration::from_secs(2) };
/// Maximum number of unknown readers in a `Release` entry.
const UNKNOWN_RELEASES_MAX: usize = 64;

/// Maximum number of cuts without a pin, for operators and for all others.
const UNPINNED_MAX: usize = 64;

/// A primary proposes one entry of some kind in `every` on average, and can be ahead of that by `burst`.
struct Rate {
    every: Duration,
    burst: Duration,
}

impl Rate {
    /// Returns whether a further entry is allowed, and counts it.
    fn take(&self, covered_at: &mut Mono, now: Mono) -> bool {
        let is_allowed = *covered_at <= now + self.burst;
        if is_allowed {
            *covered_at = now.max(*covered_at) + self.every;
        }
        is_allowed
    }
}

/// Each class has its own limit, so that none can prevent another.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PinClass {
    Backup,
    Snapshot,
    WholeRead,
}

impl PinClass {
    fn of(pause: &CutPause) -> Self {
        match pause.retention {
            _ if !pause.is_limited => Self::Backup,
            CutRetention::WholeReads => Self::WholeRead,
            _ => Self::Snapshot,
        }
    }

    fn most(self) -> usize {
        match self {
            Self::Backup => BACKUPS_MAX,
            Self::Snapshot => SNAPSHOT_PINS_MAX,
            Self::WholeRead => read_pins::READ_PINS_MAX,
        }
    }
}

/// The pins of a replica.
#[derive(Default)]
pub(crate) struct Cuts {
    pins: Vec<PinnedCut>,
    /// When the rate for unknown readers will have covered their `Keep` entries.
    keeps_covered_at: Mono,
    /// The same for `Pin` entries.
    pins_covered_at: Mono,
    unpinned: Vec<UnpinnedCut>,
    /// When a cut last existed that has asked for the history.
    history_asked_at: Option<Mono>,
}

/// A cut that keeps only the history. It has the lease of a pin, but ends with a restart.
struct UnpinnedCut {
    pause: CutPause,
    time: ReplicatedTime,
    began_at: Mono,
    kept_at: Mono,
}

impl UnpinnedCut {
    fn is_over(&self, now: Mono) -> bool {
        is_over(&self.pause, self.began_at, self.kept_at, now)
    }
}

/// The pin of one cut.
pub(crate) struct PinnedCut {
    /// The pause, without the readers that have left.
    pause: CutPause,
    point: CutPoint,
    generation: Generation,
    /// The transactions whose keys lie outside its scope, although their readers cannot know that.
    omitted: Vec<TransactionId>,
    /// Its label holds the four fields above.
    id: PinId,
    /// The access tokens of the readers in `pause`.
    token_ids: BTreeSet<u16>,
    state: StoreSnapshot,
    /// Whether `state` needs no changes in memory.
    is_written: bool,
    /// Whether it is old enough that placement waits for it.
    is_lasting: bool,
    pinned_at: Mono,
    kept_at: Mono,
    /// When the last `Keep` entry was applied. Unlike a read, it renews the pins of all replicas.
    keep_applied_at: Option<Mono>,
    /// The readers that have left. See [`read_pins`].
    left: BTreeSet<CutId>,
}

impl PinnedCut {
    /// Returns `None` if the label is invalid.
    fn new(id: PinId, state: StoreSnapshot, now: Mono) -> Option<Self> {
        let (pause, point, generation, omitted) = decode_label(&id)?;
        Some(Self {
            is_lasting: !pause.is_limited,
            token_ids: token_ids(&pause),
            pause,
            point,
            generation,
            omitted,
            id,
            state,
            is_written: false,
            pinned_at: now,
            kept_at: now,
            keep_applied_at: None,
            left: BTreeSet::new(),
        })
    }

    pub(crate) fn id(&self) -> &PinId {
        &self.id
    }

    pub(crate) fn serves_operator(&self) -> bool {
        serves_operator(&self.pause)
    }

    /// Returns the token id of all readers of a snapshot, unless they have several.
    pub(crate) fn sole_token_id(&self) -> Option<u16> {
        if self.pause.is_limited && self.token_ids.len() == 1 { self.token_ids.first().copied() } else { None }
    }

    fn is_over(&self, now: Mono) -> bool {
        is_over(&self.pause, self.pinned_at, self.kept_at, now)
    }

    fn read(&self, replica: &LocalReplica, read: &CutRead) -> Result<Result<Answer, RequestError>, StorageError> {
        let state = PinnedState::open(&self.state, replica.id, self.generation, self.point.time, &read.cut.committed)?;
        Ok(match &read.query {
            Query::Get { keys, .. } => match validate_keys(keys) {
                Ok(()) => match state.writer_among(&self.omitted, keys)? {
                    Some(by) => Err(RequestError::Locked { by }),
                    None => Ok(Answer::Values(state.get(keys)?)),
                },
                Err(error) => Err(error.into()),
            },
            Query::Scan(scan) | Query::Count(scan) => {
                let (limit, max_bytes) = scan_bounds(scan.limit, scan.max_bytes);
                let scan = ScanQuery { limit, max_bytes, ..scan.clone() };
                if let Query::Count(_) = read.query {
                    return state.count(replica.machine.limits(), &scan, read.slots).map(Ok);
                }
                let mut page = state.scan(replica.machine.limits(), &scan, read.slots)?;
                page.defer_oversized_row(&scan);
                Ok(Answer::Rows { rows: page.rows, next: page.next })
            }
            Query::Current(_) | Query::Changes(_) => Err(invalid("a cut serves only gets and scans".into())),
        })
    }
}

impl Cuts {
    pub(crate) fn pins(&self) -> &[PinnedCut] {
        &self.pins
    }

    /// Releases pins for their disk space. Their readers continue at other replicas.
    pub(crate) fn release_pins(&mut self, store: &mut Store, ids: &BTreeSet<&PinId>) {
        self.release(store, |pin| ids.contains(&pin.id));
    }

    pub(super) fn len(&self) -> usize {
        self.pins.len()
    }

    /// The time of the oldest cut at which a watch can begin. Beyond a quota, only an operator's backup counts.
    pub(super) fn oldest_snapshot_time(&self, now: Mono, exceeds_quota: bool) -> Option<ReplicatedTime> {
        let pinned = self.pins.iter().map(|pin| (&pin.pause, pin.point.time));
        let unpinned = self.unpinned.iter().filter(|cut| !cut.is_over(now)).map(|cut| (&cut.pause, cut.time));

        let protects = |pause: &CutPause| {
            (PinClass::of(pause) == PinClass::Snapshot || pause.retention.asks_for_history())
                && (!exceeds_quota || serves_operator(pause))
        };
        pinned.chain(unpinned).filter(|(pause, _)| protects(pause)).map(|(_, time)| time).min()
    }

    pub(super) fn has_snapshots(&self) -> bool {
        self.of_class(PinClass::Snapshot).next().is_some()
    }

    pub(super) fn history_asked_at(&self) -> Option<Mono> {
        self.history_asked_at
    }

    /// The index of the oldest cut that is in use, and will not end at once.
    pub(super) fn oldest_lasting(&self) -> Option<Index> {
        self.pins.iter().filter(|pin| pin.is_lasting && !pin.is_left()).map(|pin| pin.point.position.index).min()
    }

    fn of_class(&self, class: PinClass) -> impl Iterator<Item = &PinnedCut> {
        self.pins.iter().filter(move |pin| PinClass::of(&pin.pause) == class)
    }

    /// Counts the pins of a class, without those of whole reads that have left or rest.
    fn in_use(&self, class: PinClass, now: Mono) -> usize {
        let rests = |pin: &PinnedCut| pin.is_left() || now >= pin.kept_at + ABANDONED_AFTER;
        self.of_class(class).filter(|pin| class != PinClass::WholeRead || !rests(pin)).count()
    }

    fn is_crowded(&self, class: PinClass, now: Mono) -> bool {
        self.in_use(class, now) >= class.most() / 2
    }

    /// The least time that a router should wait before its next cut.
    pub(super) fn least_rest(&self, now: Mono) -> Duration {
        if self.is_crowded(PinClass::Snapshot, now) { CROWDED_REST } else { Duration::ZERO }
    }

    /// Takes over the pins that the replica had before its start.
    pub(super) fn recover(&mut self, store: &mut Store, group: GroupId, now: Mono) {
        for (id, state) in store.pins(group) {
            match PinnedCut::new(id.clone(), state, now) {
                Some(pin) => self.pins.push(pin),
                // No reader could find a pin without a valid label.
                None => store.unpin(group, Some(&id.label)),
            }
        }
    }

    /// Checks a step before the replica proposes it.
    pub(super) fn admit_step(
        &mut self,
        replica: &LocalReplica,
        node: &NodeContext,
        now: Mono,
        step: &mut CutStep,
    ) -> Result<(), RequestError> {
        // The router's map can be ahead of the group's `Upgrade` entry. A wider scope is always right.
        if let CutStep::PauseFor(request) = step
            && replica.machine.cluster_version() < ClusterVersion::THIRD
        {
            *step = CutStep::Pause(request.0.clone());
        }

        let pause = match step {
            CutStep::Pause(pause) => pause,
            CutStep::PauseFor(request) => &request.0,
            CutStep::Resume { transactions, .. } if transactions.len() > VERDICTS_MAX => {
                return Err(RequestError::Overloaded);
            }
            CutStep::Keep { id } if replica.log.is_primary() => return self.admit_reader(*id, now),
            CutStep::End { id }
                if id.is_restricted() && replica.log.is_primary() && !replica.machine.has_pause(*id) =>
            {
                return self.admit_reader(*id, now);
            }
            CutStep::Release { readers } | CutStep::Leave { readers } => {
                self.limit_release(readers);
                return Ok(());
            }
            _ => return Ok(()),
        };

        // The groups of a keyspace that is being dropped pause forever, so that they accept no new transactions.
        let closes = pause.duration == PAUSE_FOREVER && replica.keyspace().dropping;
        if !closes && (pause.duration.is_zero() || pause.duration > PAUSE_MAX) {
            let most = PAUSE_MAX.as_secs();
            return Err(invalid(format!("the pause of a cut must be longer than 0 s and at most {most} s")));
        }

        // The primary rejects a new cut if it could not pin it. A repeated pause needs no room.
        if !replica.log.is_primary() || !self.needs_pin(pause) {
            return Ok(());
        }
        if node.rejects_reader_pins && !serves_operator(pause) {
            return Err(invalid("the disk of its primary is almost full".into()));
        }
        if !serves_operator(pause) && !self.has_memory_for(pause, node.io.store.pin_room()) {
            // A retry would keep the other groups paused.
            return Err(invalid("other snapshots use the memory of its primary".into()));
        }
        if !pause.is_limited {
            return self.check_backup_room(replica.id, pause);
        }
        if self.displaced_by(pause, now).is_some() {
            return Ok(());
        }
        let class = PinClass::of(pause);
        check_count(replica.id, self.of_class(class).count(), class.most())
    }

    /// Scarce memory belongs to the access tokens that use none of it here, so that no token excludes the others.
    /// All restricted backups have the same token id. Whole reads get none of it.
    fn has_memory_for(&self, pause: &CutPause, room: PinRoom) -> bool {
        let unwritten =
            self.pins.iter().filter(|pin| !pin.is_written && !pin.serves_operator() && !pin.serves_whole_reads());
        let uses_memory = |token_id: u16| unwritten.clone().any(|pin| pin.token_ids.contains(&token_id));
        let may_take_scarce =
            PinClass::of(pause) != PinClass::WholeRead && !token_ids(pause).into_iter().all(uses_memory);
        room == PinRoom::Ample || (room == PinRoom::Scarce && may_take_scarce)
    }

    /// Removes most unknown readers from a `Release`, so that forged ids cannot fill the log. Real ones expire.
    fn limit_release(&self, readers: &mut Vec<CutId>) {
        let mut unknown = BTreeSet::from_iter(std::mem::take(readers));
        let limited = self.pins.iter().filter(|pin| pin.pause.is_limited);
        readers.extend(limited.flat_map(|pin| &pin.pause.readers).filter_map(|reader| unknown.take(reader)));
        readers.extend(unknown.into_iter().take(UNKNOWN_RELEASES_MAX));
    }

    /// Limits the entries for unknown readers. Their ids can be forged, but other replicas can also have their pins.
    fn admit_reader(&mut self, reader: CutId, now: Mono) -> Result<(), RequestError> {
        let mut pauses = self.pins.iter().map(|pin| &pin.pause).chain(self.unpinned.iter().map(|cut| &cut.pause));
        if pauses.any(|pause| pause.readers.contains(&reader)) {
            return Ok(());
        }
        if UNKNOWN_KEEP_RATE.take(&mut self.keeps_covered_at, now) { Ok(()) } else { Err(RequestError::Overloaded) }
    }

    /// Whether a step only keeps the pin of a snapshot that an entry has just renewed.
    pub(super) fn is_redundant(&self, step: &CutStep, now: Mono) -> bool {
        let CutStep::Keep { id } = step else { return false };
        self.pins.iter().any(|pin| {
            let shared_for = if pin.serves_whole_reads() { READ_KEEP_EVERY / 2 } else { KEEP_SHARED_FOR };
            let is_renewed = pin.keep_applied_at.is_some_and(|at| now < at + shared_for) && !pin.left.contains(id);
            is_renewed && pin.pause.is_limited && pin.pause.readers.contains(id)
        })
    }

    fn needs_pin(&self, pause: &CutPause) -> bool {
        let is_read = !pause.readers.is_empty() && pause.retention != CutRetention::History;
        is_read && self.pins.iter().all(|pin| pin.pause.id != pause.id)
    }

    fn check_backup_room(&self, group: GroupId, pause: &CutPause) -> Result<(), RequestError> {
        let backups = self.pins.iter().filter(|pin| !pin.pause.is_limited);
        if pause.id.is_restricted() {
            let restricted = backups.clone().filter(|pin| pin.pause.id.is_restricted());
            check_count(group, restricted.count(), RESTRICTED_BACKUPS_MAX)?;
        }
        check_count(group, backups.count(), BACKUPS_MAX)
    }

    /// Returns the cut that gives way to a further one of its class, if the replica is at the limit.
    fn displaced_by(&self, pause: &CutPause, now: Mono) -> Option<CutId> {
        let class = PinClass::of(pause);
        if self.of_class(class).count() < class.most() {
            return None;
        }
        // A client can pause a scan for minutes.
        let is_silent = |pin: &PinnedCut| class == PinClass::Snapshot && now >= pin.kept_at + ABANDONED_AFTER;
        if let Some(abandoned) = self.of_class(class).find(|pin| pin.is_left() || is_silent(pin)) {
            return Some(abandoned.pause.id);
        }

        let mut counts: BTreeMap<u16, usize> = BTreeMap::new();
        for token_id in self.of_class(class).flat_map(|pin| &pin.token_ids) {
            *counts.entry(*token_id).or_default() += 1;
        }
        // A shared cut counts for the token with the fewest cuts, so that no token loses a cut because of another.
        let count_of =
            |token_ids: &BTreeSet<u16>| token_ids.iter().map(|id| counts.get(id).copied().unwrap_or(0)).min();
        // The readers of the newest cut lose the least work.
        let newest = self.of_class(class).max_by_key(|pin| (count_of(&pin.token_ids), pin.point.position.index))?;
        if count_of(&newest.token_ids)? > count_of(&token_ids(pause))? + 1 {
            return Some(newest.pause.id);
        }
        self.unrenewed_read(pause, now)
    }

    /// Creates, renews or releases a pin after the replica has applied a step of its cut.
    pub(super) fn on_applied(
        &mut self,
        replica: &LocalReplica,
        store: &mut Store,
        now: Mono,
        entry: &Entry,
        answer: &mut CutAnswer,
    ) {
        debug_assert!(
            matches!(&entry.payload, Payload::Command(bytes) if matches!(Command::decode(bytes), Ok(Command::Cut(_)))),
            "only a step of a cut has such an answer"
        );
        let Payload::Command(command) = &entry.payload else { return };
        let Ok(Command::Cut(step)) = Command::decode(command) else { return };

        // Right after a pause, the state is exactly that of the cut. A duplicate has a later position.
        let has_paused = matches!(answer, CutAnswer::Paused(group) if group.point.position == entry.position);
        match step {
            CutStep::Pin(pin) => *answer = self.pin_applied(replica, store, now, &pin),
            CutStep::Pause(pause) if has_paused => self.on_paused(replica, store, now, pause, &CutScope::ALL),
            CutStep::PauseFor(request) if has_paused => self.on_paused(replica, store, now, request.0, &request.1),
            CutStep::Keep { id } => self.keep(id, now),
            CutStep::End { id } => {
                self.unpinned.retain(|cut| cut.pause.id != id);
                self.release(store, |pin| pin.pause.id == id);
            }
            CutStep::Release { mut readers } => {
                readers.sort_unstable();
                for pin in self.pins.iter_mut().filter(|pin| pin.pause.is_limited) {
                    let count = pin.pause.readers.len();
                    pin.pause.readers.retain(|reader| readers.binary_search(reader).is_err());
                    if pin.pause.readers.len() < count {
                        pin.token_ids = token_ids(&pin.pause);
                    }
                }
                self.release(store, |pin| pin.pause.readers.is_empty());
            }
            CutStep::Leave { readers } => self.leave(store, readers),
            CutStep::Pause(_) | CutStep::PauseFor(_) | CutStep::Resume { .. } | CutStep::Probe => {}
        }
    }

    fn on_paused(&mut self, replica: &LocalReplica, store: &mut Store, now: Mono, pause: CutPause, scope: &CutScope) {
        match pause.retention {
            _ if pause.readers.is_empty() => {}
            // The cut only ends the start of a running watch.
            CutRetention::History if pause.is_limited => {}
            CutRetention::History => self.add_unpinned(now, pause, replica.machine.time()),
            _ => _ = self.pin(replica, store, now, pause, scope),
        }
    }

    fn keep(&mut self, id: CutId, now: Mono) {
        for pin in self.pins.iter_mut().filter(|pin| pin.pause.readers.contains(&id)) {
            pin.kept_at = now;
            pin.keep_applied_at = Some(now);
            pin.left.remove(&id);
        }
        self.unpinned.iter_mut().filter(|cut| cut.pause.id == id).for_each(|cut| cut.kept_at = now);
    }

    fn add_unpinned(&mut self, now: Mono, pause: CutPause, time: ReplicatedTime) {
        self.history_asked_at = Some(now);
        let same_class = self.unpinned.iter().filter(|cut| serves_operator(&cut.pause) == serves_operator(&pause));
        if same_class.count() < UNPINNED_MAX {
            self.unpinned.push(UnpinnedCut { pause, time, began_at: now, kept_at: now });
        }
    }

    /// Pins the applied state, if this replica has room. Returns whether it has the pin.
    fn pin(&mut self, replica: &LocalReplica, store: &mut Store, now: Mono, pause: CutPause, scope: &CutScope) -> bool {
        if pause.retention.asks_for_history() {
            self.history_asked_at = Some(now);
        }
        // A restart can replay the entry of a recovered pin.
        let point = CutPoint { position: replica.applied(), time: replica.machine.time() };
        if self.pins.iter().any(|pin| pin.point == point && pin.pause.id == pause.id) {
            return true;
        }
        if !self.make_room(store, replica.id, now, &pause) {
            return false;
        }

        let label = encode_label(&pause, point, replica.log.generation(), &replica.machine.omitted_by(scope));
        let id = PinId { group: replica.id, label };
        let state = store.pin(id.clone());
        let pin = PinnedCut::new(id, state, now).expect("the label of a new pin must be valid");
        // A scan renews its pins as soon as it continues in a second call. That needs no entry yet.
        self.pins.push(PinnedCut { keep_applied_at: pin.serves_whole_reads().then_some(now), ..pin });
        true
    }

    /// Returns whether the replica can pin a pause that its primary has accepted.
    fn make_room(&mut self, store: &mut Store, group: GroupId, now: Mono, pause: &CutPause) -> bool {
        if !pause.is_limited {
            // A restricted backup must not take the room of the others.
            let may_exceed = self.needs_pin(pause) && !pause.id.is_restricted();
            let backups = self.pins.iter().filter(|pin| !pin.pause.is_limited).count();
            return self.check_backup_room(group, pause).is_ok() || (may_exceed && backups < 2 * BACKUPS_MAX);
        }
        if let Some(displaced) = self.displaced_by(pause, now) {
            self.release(store, |pin| pin.pause.id == displaced);
        }
        let class = PinClass::of(pause);
        store.pin_room() != PinRoom::LacksMemory && self.of_class(class).count() < 2 * class.most()
    }

    /// Reads from a pin. The inner error is the response to the request.
    pub(super) fn read(
        &mut self,
        replica: &LocalReplica,
        now: Mono,
        read: &CutRead,
    ) -> Result<Result<Answer, RequestError>, StorageError> {
        let position = read.cut.position;
        let mut pins = self.pins.iter_mut();
        let Some(pin) = pins.find(|pin| pin.point.position == position && pin.pause.readers.contains(&read.reader))
        else {
            let may_apply_pause = !replica.log.is_primary() || replica.log.history().holds(position);
            if may_apply_pause && replica.applied().index < position.index {
                return Ok(Err(RequestError::CannotServe { level: Level::Eventual, bound: None, hint: None }));
            }
            return Ok(Err(RequestError::SnapshotLost { group: replica.id }));
        };

        // A snapshot in use stays, even if its group cannot commit `Keep` entries.
        if pin.pause.is_limited {
            pin.kept_at = now;
        }
        pin.left.remove(&read.reader);
        pin.read(replica, read)
    }

    /// Releases the pins that have expired, and frees the memory of written ones.
    pub(super) fn tick(&mut self, store: &mut Store, now: Mono) {
        self.release(store, |pin| pin.is_over(now));
        self.free_scarce_memory(store);
        self.unpinned.retain(|cut| !cut.is_over(now));
        if !self.unpinned.is_empty() || self.pins.iter().any(|pin| pin.pause.retention.asks_for_history()) {
            self.history_asked_at = Some(now);
        }

        for pin in &mut self.pins {
            pin.is_lasting |= now >= pin.pinned_at + SNAPSHOT_LASTS_AFTER;
            if !pin.is_written
                && let Some(state) = store.written_pin(&pin.id)
            {
                pin.state = state;
                pin.is_written = true;
            }
        }
    }

    fn release(&mut self, store: &mut Store, is_over: impl Fn(&PinnedCut) -> bool) {
        for PinnedCut { id, .. } in self.pins.extract_if(.., |pin| is_over(pin)) {
            store.unpin(id.group, Some(&id.label));
        }
    }
}

fn is_over(pause: &CutPause, began_at: Mono, kept_at: Mono, now: Mono) -> bool {
    let lease = if pause.retention == CutRetention::WholeReads { READ_PIN_LEASE } else { PIN_LEASE };
    now >= kept_at + lease || (!serves_operator(pause) && now >= began_at + SNAPSHOT_AGE_MAX)
}

fn check_count(group: GroupId, count: usize, most: usize) -> Result<(), RequestError> {
    if count < most { Ok(()) } else { Err(RequestError::TooManySnapshots { group, most: most as u32 }) }
}

/// Only cluster version 3 omits transactions, so the labels of earlier versions keep their form.
fn encode_label(pause: &CutPause, point: CutPoint, generation: Generation, omitted: &[TransactionId]) -> Bytes {
    let label = (pause, point, generation.0);
    if omitted.is_empty() { codec::encode(&label) } else { codec::encode(&(label, omitted)) }
}

fn decode_label(id: &PinId) -> Option<(CutPause, CutPoint, Generation, Vec<TransactionId>)> {
    let label = codec::decode(&id.label).or_else(|_| codec::decode(&id.label).map(|label| (label, Vec::new())));
    let ((pause, point, generation), omitted) = label.ok()?;
    Some((pause, point, Generation(generation), omitted))
}

/// Whether the label of a pin names an operator's backup.
pub(crate) fn is_operator_pin(id: &PinId) -> bool {
    decode_label(id).is_some_and(|(pause, ..)| serves_operator(&pause))
}

/// Whether a cut is the backup of a client that can read all keyspaces.
fn serves_operator(pause: &CutPause) -> bool {
    !pause.is_limited && !pause.id.is_restricted()
}

fn token_ids(pause: &CutPause) -> BTreeSet<u16> {
    pause.readers.iter().map(|reader| reader.token_id()).collect()
}
