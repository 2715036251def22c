//! Simulated storage of one replica. Each node has two instances: the runner's volatile view, and the durable data that
//! survives a crash.

use fulcrum_replication::{HardState, LogChange, RestoredState};
use fulcrum_types::{BootId, DataId, Entry, Index, LogPosition, ReplicatedTime};

#[derive(Clone, Debug)]
pub struct Disk {
    pub data: DataId,
    /// Whether the runner has noticed that this disk is an older copy. The next write of the hard state clears this
    /// flag.
    pub reverted: bool,
    /// See [`RestoredState::dropped_tail`].
    pub dropped_tail: u64,
    pub hard: Option<HardState>,
    pub compacted: LogPosition,
    pub compacted_time: ReplicatedTime,
    pub log: Vec<Entry>,
    /// The compacted entries after this index can still be read.
    kept_after: Option<Index>,
    /// The state machine, which is the list of all applied entries.
    pub state: Vec<Entry>,
    /// All records for loss certificates.
    pub certificates: Vec<LogChange>,
}

impl Disk {
    pub fn new(data: DataId) -> Self {
        Self {
            data,
            reverted: false,
            dropped_tail: 0,
            hard: None,
            compacted: LogPosition::default(),
            compacted_time: ReplicatedTime::default(),
            log: Vec::new(),
            kept_after: None,
            state: Vec::new(),
            certificates: Vec::new(),
        }
    }

    pub fn applied(&self) -> Index {
        self.state.last().map_or(Index::ZERO, |e| e.position.index)
    }

    pub fn last(&self) -> Index {
        self.log.last().map_or(self.compacted.index, |e| e.position.index)
    }

    pub fn position_at(&self, index: Index) -> LogPosition {
        let found = self.history_to(index).next_back().map(|e| e.position);
        found.unwrap_or_default()
    }

    pub fn keep(&mut self, after: Option<Index>) {
        let stored_after = self.kept_after.unwrap_or(self.compacted.index);
        assert!(after.is_none_or(|after| after >= stored_after), "released entries cannot be kept again");
        self.kept_after = after;
    }

    /// Returns up to two compacted entries.
    pub fn read_kept(&self, first: Index) -> Vec<Entry> {
        assert!(self.kept_after.is_some_and(|after| after < first), "entry {first} was not kept");
        self.history_to(self.compacted.index).filter(|e| e.position.index >= first).take(2).cloned().collect()
    }

    /// All entries up to an index. Applied ones come from the state, the others from the log.
    pub fn history_to(&self, through: Index) -> impl DoubleEndedIterator<Item = &Entry> {
        let applied = &self.state[..count_through(&self.state, through)];
        applied.iter().chain(between(&self.log, self.applied(), through))
    }

    pub fn holds(&self, position: LogPosition) -> bool {
        self.state.iter().chain(&self.log).rev().any(|e| e.position == position)
    }

    pub fn apply_to(&mut self, through: Index) {
        for entry in between(&self.log, self.applied(), through) {
            assert_eq!(entry.position.index, self.applied().next(), "entries must be applied in order");
            self.state.push(entry.clone());
        }
    }

    /// Copies the applied state from `volatile` to this durable disk, up to the end of the durable log. This models a
    /// state machine that shares its journal with the log.
    pub fn adopt_state(&mut self, volatile: &Disk) {
        if self.hard.as_ref().map(|h| h.data) != volatile.hard.as_ref().map(|h| h.data) {
            return;
        }
        let reach = self.last().min(volatile.applied());
        if reach > self.applied() {
            let adopted = &volatile.state[..count_through(&volatile.state, reach)];
            let common = self.state.iter().zip(adopted).take_while(|(ours, theirs)| ours == theirs).count();
            self.state.truncate(common);
            self.state.extend_from_slice(&adopted[common..]);
        }
    }

    pub fn apply(&mut self, change: &LogChange, snapshot: Option<&Disk>) {
        match change {
            LogChange::HardState(hard) => {
                self.data = hard.data;
                self.reverted = false;
                self.hard = Some(hard.clone());
            }
            LogChange::Append(entries) => {
                for entry in entries {
                    assert_eq!(
                        entry.position.index,
                        self.last().next(),
                        "a new entry must follow the last one without a gap"
                    );
                    self.log.push(entry.clone());
                }
            }
            LogChange::Truncate { from } => {
                self.log.retain(|e| e.position.index < *from);
                self.state.retain(|e| e.position.index < *from);
            }
            LogChange::Compact { through, .. } => {
                self.apply_to(through.index);
                self.compacted = *through;
                self.compacted_time = self.state.last().map(|e| e.time).unwrap_or_default();
                let gone = |e: &&Entry| e.position == *through;
                if let Some(entry) = self.state.iter().find(gone) {
                    self.compacted_time = entry.time;
                }
                self.log.retain(|e| e.position.index > through.index);
            }
            LogChange::OpenCertificate { .. }
            | LogChange::EmptyEpoch { .. }
            | LogChange::EpochNeverLed { .. }
            | LogChange::Diverged(_) => self.certificates.push(change.clone()),
            LogChange::InstallSnapshot { meta, hard_state, kept, .. } => {
                self.apply(&LogChange::HardState(hard_state.clone()), None);
                let snapshot = snapshot.expect("a staged snapshot");
                self.state = snapshot.state.clone();
                assert_eq!(self.applied(), meta.position.index);
                (self.compacted, self.kept_after) = (meta.position, None);
                self.compacted_time = meta.time;
                self.log.clone_from(kept);
            }
            LogChange::DropState { hard_state } => {
                self.apply(&LogChange::HardState(hard_state.clone()), None);
                self.state.clear();
                self.log.clear();
                (self.compacted, self.kept_after) = (LogPosition::default(), None);
                self.compacted_time = ReplicatedTime::default();
            }
        }
    }

    pub fn restored(&self, boot: BootId) -> RestoredState {
        RestoredState {
            boot,
            data: self.data,
            reverted: self.reverted,
            is_new_fork: false,
            unchecked: false,
            dropped_tail: self.dropped_tail,
            hard_state: self.hard.clone(),
            compacted: self.compacted,
            compacted_time: self.compacted_time,
            log: self.log.clone(),
            evicted: Vec::new(),
            applied: self.applied(),
        }
    }
}

/// Counts the entries up to an index. They must be in order.
fn count_through(entries: &[Entry], through: Index) -> usize {
    entries.partition_point(|e| e.position.index <= through)
}

fn between(entries: &[Entry], after: Index, through: Index) -> &[Entry] {
    entries.get(count_through(entries, after)..count_through(entries, through)).unwrap_or_default()
}
