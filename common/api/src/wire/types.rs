//! Conversions of types that all services share: levels, receipts, tokens, conditions and writes.
//!
//! Most conversions are `From` or `TryFrom`. A free function such as [`mode`] converts a field whose Rust type says too
//! little: the number of an enum, or an optional message. Conversions from the wire fail with [`Malformed`].

use super::leaderless::{clock_from_wire, clock_to_wire};
use super::{Malformed, v1};
use fulcrum_cluster::limits::MIN_EXPIRES_AT_MS;
use fulcrum_cluster::rights::{Grant, Scope};
use fulcrum_types::{
    ClientId, Condition, Epoch, Fsync, GroupId, IdempotencyKey, Increment, Index, InvalidInput, Level, LogPosition,
    LoweredBy, MapVersion, Mode, Mutation, NodeId, Receipt, Role, Sequence, SessionToken, StalenessBasis, Version,
    VersionedValue, WriteOp, WriteOutcome, append,
};
use std::time::Duration;

/// Converts a duration to microseconds. Values that do not fit become `u64::MAX`.
#[must_use]
pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Converts a duration to milliseconds. Values that do not fit become `u64::MAX`.
#[must_use]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Converts a time to live to the field `ttl_ms`. It becomes at least 1 ms, because 0 means none.
#[must_use]
pub fn ttl_to_wire(ttl: Option<Duration>) -> u64 {
    ttl.map_or(0, |ttl| millis(ttl).max(1))
}

/// Converts the field `ttl_ms`, in which 0 means none.
pub(super) fn ttl(ttl_ms: u64) -> Option<Duration> {
    if ttl_ms == 0 { None } else { Some(Duration::from_millis(ttl_ms)) }
}

impl From<Level> for v1::Consistency {
    fn from(level: Level) -> Self {
        use v1::consistency;
        let level = match level {
            Level::Linearizable => consistency::Level::Linearizable(consistency::Linearizable {}),
            Level::Bounded(bound) => consistency::Level::BoundedMs(millis(bound)),
            Level::Session => consistency::Level::Session(consistency::Session {}),
            Level::Eventual => consistency::Level::Eventual(consistency::Eventual {}),
            Level::Snapshot => consistency::Level::Snapshot(consistency::Snapshot {}),
        };
        Self { level: Some(level) }
    }
}

impl TryFrom<v1::Consistency> for Level {
    type Error = Malformed;
    fn try_from(wire: v1::Consistency) -> Result<Self, Malformed> {
        use v1::consistency::Level as WireLevel;
        match wire.level {
            Some(WireLevel::Linearizable(_)) => Ok(Level::Linearizable),
            Some(WireLevel::BoundedMs(0)) => {
                Err(Malformed("bounded_ms is 0; use at least 1 ms, or level linearizable".into()))
            }
            Some(WireLevel::BoundedMs(ms)) => Ok(Level::Bounded(Duration::from_millis(ms))),
            Some(WireLevel::Session(_)) => Ok(Level::Session),
            Some(WireLevel::Eventual(_)) => Ok(Level::Eventual),
            Some(WireLevel::Snapshot(_)) => {
                Err(Malformed("a read cannot request the level snapshot; begin a snapshot, and read from it".into()))
            }
            None => Err(Malformed::missing("consistency.level")),
        }
    }
}

/// Converts a level in a receipt, which can also be [`Level::Snapshot`].
fn level_of_receipt(wire: v1::Consistency) -> Result<Level, Malformed> {
    match wire.level {
        Some(v1::consistency::Level::Snapshot(_)) => Ok(Level::Snapshot),
        _ => wire.try_into(),
    }
}

impl From<LogPosition> for v1::LogPosition {
    fn from(position: LogPosition) -> Self {
        Self { epoch: position.epoch.0, index: position.index.0 }
    }
}

impl From<v1::LogPosition> for LogPosition {
    fn from(wire: v1::LogPosition) -> Self {
        Self { epoch: Epoch(wire.epoch), index: Index(wire.index) }
    }
}

impl From<&SessionToken> for v1::SessionToken {
    fn from(token: &SessionToken) -> Self {
        let clock = |clock| v1::VersionVector { dots: clock_to_wire(clock) };
        Self {
            clocks: token.clocks.iter().map(|(group, seen)| (group.0, clock(seen))).collect(),
            map_version: token.map_version.0,
            groups: token.groups.iter().map(|(group, position)| (group.0, (*position).into())).collect(),
        }
    }
}

impl From<v1::SessionToken> for SessionToken {
    fn from(wire: v1::SessionToken) -> Self {
        Self {
            clocks: wire
                .clocks
                .into_iter()
                .map(|(group, clock)| (GroupId(group), clock_from_wire(&clock.dots)))
                .collect(),
            map_version: MapVersion(wire.map_version),
            groups: wire.groups.into_iter().map(|(group, position)| (GroupId(group), position.into())).collect(),
        }
    }
}

impl From<Mode> for v1::Mode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Sync => v1::Mode::Sync,
            Mode::Async => v1::Mode::Async,
            Mode::Raft => v1::Mode::Raft,
            Mode::Paxos => v1::Mode::Paxos,
            Mode::Leaderless => v1::Mode::Leaderless,
        }
    }
}

/// Converts a replication mode, which must be set.
///
/// # Errors
/// If the mode is not set, or this release does not know it.
pub fn mode(wire: i32) -> Result<Mode, Malformed> {
    match v1::Mode::try_from(wire) {
        Ok(v1::Mode::Sync) => Ok(Mode::Sync),
        Ok(v1::Mode::Async) => Ok(Mode::Async),
        Ok(v1::Mode::Raft) => Ok(Mode::Raft),
        Ok(v1::Mode::Paxos) => Ok(Mode::Paxos),
        Ok(v1::Mode::Leaderless) => Ok(Mode::Leaderless),
        Ok(v1::Mode::Unspecified) | Err(_) => Err(Malformed(format!(
            "unknown mode {wire}; use MODE_SYNC, MODE_ASYNC, MODE_RAFT, MODE_PAXOS or MODE_LEADERLESS"
        ))),
    }
}

impl From<Fsync> for v1::Fsync {
    fn from(fsync: Fsync) -> Self {
        match fsync {
            Fsync::Always => v1::Fsync::Always,
            Fsync::Interval => v1::Fsync::Interval,
            Fsync::Never => v1::Fsync::Never,
        }
    }
}

/// Converts an fsync policy. Unspecified means `always`.
///
/// # Errors
/// If this release does not know the policy.
pub fn fsync(wire: i32) -> Result<Fsync, Malformed> {
    match v1::Fsync::try_from(wire) {
        Ok(v1::Fsync::Unspecified | v1::Fsync::Always) => Ok(Fsync::Always),
        Ok(v1::Fsync::Interval) => Ok(Fsync::Interval),
        Ok(v1::Fsync::Never) => Ok(Fsync::Never),
        Err(_) => Err(Malformed(format!("unknown fsync {wire}; use FSYNC_ALWAYS, FSYNC_INTERVAL or FSYNC_NEVER"))),
    }
}

impl From<Role> for v1::Role {
    fn from(role: Role) -> Self {
        match role {
            Role::Primary => v1::Role::Primary,
            Role::Backup => v1::Role::Backup,
            Role::Learner => v1::Role::Learner,
            Role::Peer => v1::Role::Peer,
        }
    }
}

/// Converts a role, which must be set.
///
/// # Errors
/// If the role is not set, or this release does not know it.
pub fn role(wire: i32) -> Result<Role, Malformed> {
    match v1::Role::try_from(wire) {
        Ok(v1::Role::Primary) => Ok(Role::Primary),
        Ok(v1::Role::Backup) => Ok(Role::Backup),
        Ok(v1::Role::Learner) => Ok(Role::Learner),
        Ok(v1::Role::Peer) => Ok(Role::Peer),
        _ => Err(Malformed(format!("unknown role {wire}"))),
    }
}

fn basis_to_wire(basis: StalenessBasis) -> v1::StalenessBasis {
    match basis {
        StalenessBasis::Lease => v1::StalenessBasis::Lease,
        StalenessBasis::ConfirmingRound => v1::StalenessBasis::ConfirmingRound,
        StalenessBasis::HeartbeatAck => v1::StalenessBasis::HeartbeatAck,
        StalenessBasis::Quorum => v1::StalenessBasis::Quorum,
        StalenessBasis::Repair => v1::StalenessBasis::Repair,
        StalenessBasis::ReadLease => v1::StalenessBasis::ReadLease,
        StalenessBasis::Mirror => v1::StalenessBasis::Mirror,
        StalenessBasis::None => v1::StalenessBasis::Unspecified,
    }
}

/// Converts a staleness basis. One that this release does not know proves nothing.
fn basis_from_wire(wire: i32) -> StalenessBasis {
    match v1::StalenessBasis::try_from(wire) {
        Ok(v1::StalenessBasis::Lease) => StalenessBasis::Lease,
        Ok(v1::StalenessBasis::ConfirmingRound) => StalenessBasis::ConfirmingRound,
        Ok(v1::StalenessBasis::HeartbeatAck) => StalenessBasis::HeartbeatAck,
        Ok(v1::StalenessBasis::Quorum) => StalenessBasis::Quorum,
        Ok(v1::StalenessBasis::Repair) => StalenessBasis::Repair,
        Ok(v1::StalenessBasis::ReadLease) => StalenessBasis::ReadLease,
        Ok(v1::StalenessBasis::Mirror) => StalenessBasis::Mirror,
        _ => StalenessBasis::None,
    }
}

impl From<LoweredBy> for v1::LoweredBy {
    fn from(reason: LoweredBy) -> Self {
        match reason {
            LoweredBy::Distance => Self::Distance,
            LoweredBy::Lag => Self::Lag,
            LoweredBy::Silence => Self::Silence,
        }
    }
}

fn lowered_from_wire(wire: v1::LoweredBy) -> Option<LoweredBy> {
    match wire {
        v1::LoweredBy::Unspecified => None,
        v1::LoweredBy::Distance => Some(LoweredBy::Distance),
        v1::LoweredBy::Lag => Some(LoweredBy::Lag),
        v1::LoweredBy::Silence => Some(LoweredBy::Silence),
    }
}

impl From<Receipt> for v1::Receipt {
    fn from(receipt: Receipt) -> Self {
        Self {
            mode: v1::Mode::from(receipt.mode).into(),
            asked: Some(receipt.asked.into()),
            achieved: Some(receipt.achieved.into()),
            lowered: receipt.lowered.map_or(v1::LoweredBy::Unspecified, Into::into).into(),
            group: receipt.group.0,
            replica: receipt.replica.0,
            zone: receipt.zone.unwrap_or_default(),
            role: v1::Role::from(receipt.role).into(),
            epoch: receipt.epoch.0,
            index: receipt.index.0,
            acknowledged_by: receipt.acknowledged_by.into_iter().map(|node| node.0).collect(),
            durable: receipt.durable,
            staleness_us: receipt.staleness.map(micros),
            basis: basis_to_wire(receipt.basis).into(),
            map_version: receipt.map_version.0,
            rounds: receipt.rounds,
            elapsed_us: micros(receipt.elapsed),
            quorum: receipt.quorum.map(|quorum| Box::new((*quorum).into())),
            whole: receipt.is_whole,
        }
    }
}

impl TryFrom<v1::Receipt> for Receipt {
    type Error = Malformed;
    fn try_from(wire: v1::Receipt) -> Result<Self, Malformed> {
        Ok(Self {
            mode: mode(wire.mode)?,
            asked: level_of_receipt(wire.asked.ok_or_else(|| Malformed::missing("receipt.asked"))?)?,
            achieved: level_of_receipt(wire.achieved.ok_or_else(|| Malformed::missing("receipt.achieved"))?)?,
            lowered: lowered_from_wire(wire.lowered()),
            group: GroupId(wire.group),
            replica: NodeId(wire.replica),
            zone: Some(wire.zone).filter(|zone| !zone.is_empty()),
            role: role(wire.role)?,
            epoch: Epoch(wire.epoch),
            index: Index(wire.index),
            acknowledged_by: wire.acknowledged_by.into_iter().map(NodeId).collect(),
            durable: wire.durable,
            staleness: wire.staleness_us.map(Duration::from_micros),
            basis: basis_from_wire(wire.basis),
            map_version: MapVersion(wire.map_version),
            rounds: wire.rounds,
            elapsed: Duration::from_micros(wire.elapsed_us),
            quorum: wire.quorum.map(|quorum| Box::new((*quorum).into())),
            is_whole: wire.whole,
            last_transaction: None,
        })
    }
}

impl From<IdempotencyKey> for v1::IdempotencyKey {
    fn from(key: IdempotencyKey) -> Self {
        Self {
            client: key.client.0,
            sequence: key.sequence.0,
            issued_at_ms: key.issued_at_ms,
            low_water: key.low_water.0,
            tracked: key.low_water != Sequence::ZERO,
        }
    }
}

impl TryFrom<v1::IdempotencyKey> for IdempotencyKey {
    type Error = Malformed;
    fn try_from(wire: v1::IdempotencyKey) -> Result<Self, Malformed> {
        let key = Self {
            client: ClientId(wire.client),
            sequence: Sequence(wire.sequence),
            issued_at_ms: wire.issued_at_ms,
            // Internally, a low-water mark of 0 means that the client does not track its writes.
            low_water: Sequence(if wire.tracked { wire.low_water.max(1) } else { 0 }),
        };
        check_idempotency(&key)?;
        Ok(key)
    }
}

/// Checks that the low-water mark is not above the request's own sequence number.
pub(super) fn check_idempotency(key: &IdempotencyKey) -> Result<(), Malformed> {
    if key.low_water <= key.sequence {
        return Ok(());
    }
    Err(Malformed(format!(
        "idempotency.low_water ({}) is above idempotency.sequence ({}); set it to the client's lowest unfinished sequence",
        key.low_water.0, key.sequence.0
    )))
}

/// Converts a condition to the wire. [`Condition::None`] is left out.
#[must_use]
pub fn condition_to_wire(condition: Condition) -> Option<v1::Condition> {
    use v1::condition;
    let must = match condition {
        Condition::None => return None,
        Condition::Absent => condition::Must::Absent(condition::Absent {}),
        Condition::Exists => condition::Must::Exists(condition::Exists {}),
        Condition::VersionIs(version) => condition::Must::Version(version.0),
        Condition::ValueIs(value) => condition::Must::Value(value),
        Condition::UnchangedSince(version) => condition::Must::UnchangedSince(version.0),
    };
    Some(v1::Condition { must: Some(must) })
}

/// Converts a condition from the wire. A missing or empty one becomes [`Condition::None`].
#[must_use]
pub fn condition(wire: Option<v1::Condition>) -> Condition {
    use v1::condition::Must;
    match wire.and_then(|condition| condition.must) {
        None => Condition::None,
        Some(Must::Absent(_)) => Condition::Absent,
        Some(Must::Exists(_)) => Condition::Exists,
        Some(Must::Version(version)) => Condition::VersionIs(Version(version)),
        Some(Must::Value(value)) => Condition::ValueIs(value),
        Some(Must::UnchangedSince(version)) => Condition::UnchangedSince(Version(version)),
    }
}

impl From<VersionedValue> for v1::Value {
    fn from(value: VersionedValue) -> Self {
        Self { value: value.value, version: value.version.0, expires_at_ms: value.expires_at_ms, written_at_ms: 0 }
    }
}

impl From<v1::Value> for VersionedValue {
    fn from(wire: v1::Value) -> Self {
        Self { value: wire.value, version: Version(wire.version), expires_at_ms: wire.expires_at_ms }
    }
}

impl From<WriteOp> for v1::Write {
    fn from(op: WriteOp) -> Self {
        let increment = |by, ttl, at_least, at_most| {
            v1::write::Mutation::Increment(v1::write::Increment { by, ttl_ms: ttl_to_wire(ttl), at_least, at_most })
        };
        let mutation = match op.mutation {
            Mutation::Put { value, ttl } => {
                v1::write::Mutation::Put(v1::write::Put { value, ttl_ms: ttl_to_wire(ttl), ..Default::default() })
            }
            Mutation::PutUntil { value, expires_at_ms } => {
                // On the wire, 0 would mean that the value never expires.
                v1::write::Mutation::Put(v1::write::Put {
                    value,
                    expires_at_ms: expires_at_ms.max(1),
                    ..Default::default()
                })
            }
            Mutation::PutKeepingExpiry { value } => {
                v1::write::Mutation::Put(v1::write::Put { value, keep_expiry: true, ..Default::default() })
            }
            Mutation::Delete => v1::write::Mutation::Delete(v1::write::Delete {}),
            Mutation::Increment { by, ttl, at_least } => increment(by, ttl, at_least, None),
            Mutation::IncrementUpTo { by, ttl, at_least, at_most } => increment(by, ttl, at_least, Some(at_most)),
            Mutation::Append { value, ttl } => {
                v1::write::Mutation::Append(v1::write::Append { value, ttl_ms: ttl_to_wire(ttl) })
            }
            Mutation::Renew { ttl } => v1::write::Mutation::Renew(v1::write::Renew { ttl_ms: millis(ttl) }),
        };
        Self { key: op.key, condition: condition_to_wire(op.condition), mutation: Some(mutation), context: op.context }
    }
}

impl TryFrom<v1::Write> for WriteOp {
    type Error = Malformed;
    fn try_from(wire: v1::Write) -> Result<Self, Malformed> {
        let condition = condition(wire.condition);
        let mutation = match wire.mutation {
            Some(v1::write::Mutation::Put(put)) => mutation(put)?,
            Some(v1::write::Mutation::Delete(_)) => Mutation::Delete,
            Some(v1::write::Mutation::Increment(v1::write::Increment { by, ttl_ms, at_least, at_most })) => {
                Increment { by, ttl: ttl(ttl_ms), at_least, at_most }.into()
            }
            Some(v1::write::Mutation::Append(v1::write::Append { value, ttl_ms })) => {
                if condition != Condition::None || !wire.context.is_empty() {
                    return Err(Malformed(
                        "an append has no condition and no context; nothing was written; omit them".into(),
                    ));
                }
                Mutation::Append { value, ttl: ttl(ttl_ms) }
            }
            Some(v1::write::Mutation::Renew(renew)) => Mutation::Renew { ttl: Duration::from_millis(renew.ttl_ms) },
            None => return Err(Malformed::missing("write.mutation")),
        };
        Ok(Self { key: wire.key, condition, mutation, context: wire.context })
    }
}

/// Converts a put. Without one of its three options for the expiry, the value never expires.
///
/// # Errors
/// If several options are set, or if `expires_at_ms` is in another unit.
pub fn mutation(put: v1::write::Put) -> Result<Mutation, Malformed> {
    let v1::write::Put { value, ttl_ms, expires_at_ms, keep_expiry } = put;
    match (ttl_ms, expires_at_ms) {
        (0, 0) if keep_expiry => Ok(Mutation::PutKeepingExpiry { value }),
        _ if keep_expiry => Err(Malformed(
            "keep_expiry contradicts ttl_ms and expires_at_ms; nothing was written; set only one of them".into(),
        )),
        (ttl_ms, 0) => Ok(Mutation::Put { value, ttl: ttl(ttl_ms) }),
        (0, ..MIN_EXPIRES_AT_MS) => Err(Malformed(format!(
            "expires_at_ms {expires_at_ms} is decades in the past; nothing was written; use milliseconds since \
             the Unix epoch"
        ))),
        (0, expires_at_ms) => Ok(Mutation::PutUntil { value, expires_at_ms }),
        _ => Err(Malformed("ttl_ms and expires_at_ms are both set; set only one of them".into())),
    }
}

impl From<WriteOutcome> for v1::WriteOutcome {
    fn from(outcome: WriteOutcome) -> Self {
        use v1::write_outcome::{self, Outcome};
        let failed = |current: Option<Version>, expires_at_ms| {
            let current_version = current.map(|version| version.0);
            Outcome::ConditionFailed(write_outcome::ConditionFailed { current_version, expires_at_ms })
        };
        let incremented = |Version(version), value, expires_at_ms| {
            Outcome::Incremented(write_outcome::Incremented { version, value, expires_at_ms })
        };
        let outcome = match outcome {
            WriteOutcome::Applied { version, existed } => {
                Outcome::Applied(write_outcome::Applied { version: version.0, existed })
            }
            WriteOutcome::ConditionFailed { current } => failed(current, 0),
            WriteOutcome::RefusedUntil { current, expires_at_ms } => failed(Some(current), expires_at_ms),
            WriteOutcome::Stored { context, siblings } => Outcome::Stored(write_outcome::Stored { context, siblings }),
            WriteOutcome::Incremented { version, value } => incremented(version, value, 0),
            WriteOutcome::IncrementedUntil { version, value, expires_at_ms } => {
                incremented(version, value, expires_at_ms)
            }
            WriteOutcome::Appended { version, number } => {
                let suffix = append::key_of(&[], number);
                Outcome::Appended(write_outcome::Appended { version: version.0, number, suffix })
            }
            WriteOutcome::NotIncremented { overflow } => {
                Outcome::NotIncremented(write_outcome::NotIncremented { overflow })
            }
            WriteOutcome::TooManySiblings => Outcome::TooManySiblings(write_outcome::TooManySiblings {}),
        };
        Self { outcome: Some(outcome) }
    }
}

impl TryFrom<v1::WriteOutcome> for WriteOutcome {
    type Error = Malformed;
    fn try_from(wire: v1::WriteOutcome) -> Result<Self, Malformed> {
        use v1::write_outcome::Outcome;
        match wire.outcome {
            Some(Outcome::Applied(applied)) => {
                Ok(Self::Applied { version: Version(applied.version), existed: applied.existed })
            }
            Some(Outcome::ConditionFailed(failed)) => {
                Ok(Self::ConditionFailed { current: failed.current_version.map(Version) })
            }
            Some(Outcome::Stored(stored)) => Ok(Self::Stored { context: stored.context, siblings: stored.siblings }),
            Some(Outcome::Incremented(counter)) => {
                Ok(Self::Incremented { version: Version(counter.version), value: counter.value })
            }
            Some(Outcome::Appended(row)) => Ok(Self::Appended { version: Version(row.version), number: row.number }),
            Some(Outcome::NotIncremented(cause)) => Ok(Self::NotIncremented { overflow: cause.overflow }),
            Some(Outcome::TooManySiblings(_)) => Ok(Self::TooManySiblings),
            None => Err(Malformed::missing("write_outcome.outcome")),
        }
    }
}

impl From<&Grant> for v1::TokenRight {
    fn from(grant: &Grant) -> Self {
        Self { keyspace: grant.scope.name().to_owned(), right: grant.right.to_string() }
    }
}

impl TryFrom<&v1::TokenRight> for Grant {
    type Error = InvalidInput;

    fn try_from(wire: &v1::TokenRight) -> Result<Self, InvalidInput> {
        Ok(Self { scope: Scope::of(&wire.keyspace), right: wire.right.parse()? })
    }
}
