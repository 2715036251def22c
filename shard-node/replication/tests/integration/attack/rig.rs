//! Test rig for one core. The test simulates the core's peers, its disk and the metadata store.

use bytes::Bytes;
use fulcrum_replication::ordered::{Body, HeartbeatClocks, LogExtent, OrderedReplica};
use fulcrum_replication::{
    CasOutcome, Effect, HardState, Header, Input, LogChange, Message, Options, Replica, RestoredState, Status,
};
use fulcrum_types::{
    BootId, ConfigVersion, DataId, Entry, Epoch, GroupConfiguration, GroupId, Index, LogPosition, Member, Mode, Mono,
    NodeId, Now, Payload, ReplicatedTime, WriteId,
};
use std::time::Duration;

/// The node under test. In this rig, the data id of each node equals its node id.
pub const ME: u64 = 1;

pub struct Rig {
    pub core: OrderedReplica,
    pub ms: u64,
    /// Whether the disk delays the completion of writes.
    pub disk_is_busy: bool,
    /// The time that the backups report for their own disks. By default, it explains any late acknowledgement.
    pub reported_disk_time: Duration,
    written: WriteId,
    /// The record in the metadata store.
    record: Option<GroupConfiguration>,
}

impl Rig {
    pub fn new(mode: Mode, change: impl FnOnce(&mut Options, &mut RestoredState)) -> Self {
        let mut options = Options::new(GroupId(1), NodeId(ME), mode);
        options.min_in_sync = 1;
        let mut restored = RestoredState {
            boot: BootId(100),
            data: DataId(ME),
            reverted: false,
            is_new_fork: false,
            unchecked: false,
            dropped_tail: 0,
            hard_state: None,
            compacted: LogPosition::default(),
            compacted_time: ReplicatedTime::default(),
            log: Vec::new(),
            evicted: Vec::new(),
            applied: Index::ZERO,
        };
        change(&mut options, &mut restored);
        let ms = 100_000;
        let record = restored.hard_state.as_ref().map(|hard| hard.configuration.clone());
        Self {
            core: OrderedReplica::new(options, restored, moment(ms)),
            ms,
            disk_is_busy: false,
            reported_disk_time: Duration::MAX,
            written: WriteId::ZERO,
            record,
        }
    }

    /// Passes one input to the core.
    pub fn give(&mut self, input: Input) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.core.step(moment(self.ms), input, &mut effects);
        for effect in &effects {
            if let Effect::Write { id, .. } = effect {
                self.written = *id;
            }
        }
        self.core.check_invariants().unwrap();
        effects
    }

    /// Passes one input to the core, and answers its read of the metadata store. Then completes all writes and applies
    /// all committed entries.
    pub fn take(&mut self, input: Input) -> Vec<Effect> {
        let mut all = self.give(input);
        if all.iter().any(|effect| matches!(effect, Effect::ReadConfiguration))
            && let Some(configuration) = self.record.clone()
        {
            all.extend(self.give(Input::Configuration { configuration }));
        }
        if self.disk_is_busy {
            return all;
        }
        loop {
            let through = self.written;
            all.extend(self.give(Input::Persisted { through }));
            let applied = self.to_apply();
            if let Some(through) = applied {
                all.extend(self.give(Input::Applied { through }));
            }
            if applied.is_none() && self.written == through {
                return all;
            }
        }
    }

    fn to_apply(&self) -> Option<Index> {
        let status = self.status();
        (status.applied < status.commit).then_some(status.commit)
    }

    pub fn hear(&mut self, from: u64, epoch: u64, version: u64, body: Body) -> Vec<Effect> {
        let header = Header {
            mode_change: 0,
            epoch: Epoch(epoch),
            version: ConfigVersion(version),
            boot: BootId(from * 100),
            data: DataId(from),
            wall_ms: moment(self.ms).wall_ms,
        };
        self.hear_as(from, header, body)
    }

    pub fn hear_as(&mut self, from: u64, header: Header, body: Body) -> Vec<Effect> {
        let message = Message { header, body };
        self.take(Input::Receive { from: NodeId(from), message })
    }

    /// Advances the time in ticks of 25 ms.
    pub fn pass(&mut self, ms: u64) -> Vec<Effect> {
        let mut all = Vec::new();
        for _ in 0..ms / 25 {
            self.ms += 25;
            all.extend(self.take(Input::Tick { disk_healthy: true }));
        }
        all
    }

    /// Advances the time until the core proposes a configuration change, and lets it succeed.
    pub fn win(&mut self) -> Vec<Effect> {
        for _ in 0..400 {
            let effects = self.pass(25);
            if let Some(effects) = self.grant(&effects) {
                return effects;
            }
        }
        panic!("the core proposed no configuration change: {:?}", self.status());
    }

    /// Lets these peers answer the first canvass of a new group, and the core become its primary.
    pub fn found_with(&mut self, peers: &[u64]) {
        let mut effects = self.pass(25);
        for peer in peers {
            let reply = Body::CanvassReply { extent: LogExtent::default(), eligible: false, healthy: true };
            effects.extend(self.hear(*peer, 0, 1, reply));
        }
        self.grant(&effects).expect("the core must propose itself");
    }

    /// Lets the first configuration change in `effects` succeed. None if there is none.
    pub fn grant(&mut self, effects: &[Effect]) -> Option<Vec<Effect>> {
        let (attempt, mut proposal) = effects.iter().find_map(|effect| match effect {
            Effect::CompareAndSwap { attempt, proposal, .. } => Some((*attempt, proposal.clone())),
            _ => None,
        })?;
        proposal.version = proposal.version.next();
        self.record = Some(proposal.clone());
        let outcome = CasOutcome::Won(proposal);
        Some(self.take(Input::CasOutcome { attempt, outcome }))
    }

    /// A backup acknowledges the newest heartbeat and all entries up to `persisted`.
    pub fn acknowledge(&mut self, from: u64, version: u64, persisted: u64) -> Vec<Effect> {
        self.acknowledge_late(from, version, persisted, 0)
    }

    /// A backup acknowledges a heartbeat that is `age` milliseconds old.
    pub fn acknowledge_late(&mut self, from: u64, version: u64, persisted: u64, age: u64) -> Vec<Effect> {
        let body = Body::Acknowledge {
            persisted: Index(persisted),
            awaited_snapshot: None,
            matched: Index(persisted),
            applied: Index::ZERO,
            heartbeat_ack: moment(self.ms - age).mono,
            promise: SECOND * 2,
            disk_time: self.reported_disk_time,
            round: 0,
            own_clock: self.mono(),
            wants_read_lease: false,
            leaving: false,
            is_log_confirmed: true,
        };
        let epoch = self.status().epoch.0;
        self.hear(from, epoch, version, body)
    }

    pub fn configure(&mut self, configuration: GroupConfiguration) -> Vec<Effect> {
        self.record = Some(configuration.clone());
        self.take(Input::Configuration { configuration })
    }

    pub fn status(&self) -> Status {
        self.core.status(moment(self.ms))
    }

    pub fn mono(&self) -> Mono {
        moment(self.ms).mono
    }
}

pub fn moment(ms: u64) -> Now {
    Now { mono: Mono(ms * 1_000_000), wall_ms: 1_000_000 + ms }
}

pub fn at(index: u64, epoch: u64) -> LogPosition {
    LogPosition { epoch: Epoch(epoch), index: Index(index) }
}

pub fn entries(range: std::ops::RangeInclusive<u64>, epoch: u64) -> Vec<Entry> {
    let entry = |index| Entry {
        position: at(index, epoch),
        time: ReplicatedTime(index),
        payload: Payload::Command(Bytes::from(vec![b'x'; 100])),
    };
    range.map(entry).collect()
}

pub fn configuration(version: u64, epoch: u64, primary: u64, in_sync: &[u64]) -> GroupConfiguration {
    let member = |n: &u64| Member { node: NodeId(*n), data: DataId(*n) };
    GroupConfiguration {
        version: ConfigVersion(version),
        epoch: Epoch(epoch),
        primary: Some(NodeId(primary)),
        in_sync: in_sync.iter().map(member).collect(),
        replicas: vec![NodeId(1), NodeId(2), NodeId(3)],
        ..GroupConfiguration::default()
    }
}

/// Configuration of a group that has never had a primary.
pub fn new_group(replicas: &[u64]) -> GroupConfiguration {
    GroupConfiguration {
        version: ConfigVersion(1),
        replicas: replicas.iter().copied().map(NodeId).collect(),
        ..GroupConfiguration::default()
    }
}

/// Hard state of a replica that stopped cleanly.
pub fn hard(configuration: GroupConfiguration, commit: u64, led: u64) -> HardState {
    HardState {
        data: DataId(ME),
        epoch: configuration.epoch,
        configuration,
        commit: Index(commit),
        epoch_starts: Vec::new(),
        led: Epoch(led),
        forced: Epoch::ZERO,
        reverted_from: DataId::ZERO,
        voted: None,
        checked_tail: 0,
        acknowledged: None,
    }
}

pub fn append(previous: LogPosition, entries: Vec<Entry>, commit: u64, heartbeat: HeartbeatClocks) -> Body {
    Body::Append { previous, entries, commit: Index(commit), held: Index::ZERO, needed_after: Index::ZERO, heartbeat }
}

/// Heartbeat data that asks the backup to promise not to take over. It does not return a reading of the backup's clock,
/// so it proves no staleness bound.
pub fn heartbeat(clock: u64) -> HeartbeatClocks {
    HeartbeatClocks { primary_clock: Mono(clock), ..HeartbeatClocks::default() }
}

pub fn changes(effects: &[Effect]) -> Vec<&LogChange> {
    effects
        .iter()
        .filter_map(|effect| match effect {
            Effect::Write { change, .. } => Some(change),
            _ => None,
        })
        .collect()
}

pub const SECOND: Duration = Duration::from_secs(1);
