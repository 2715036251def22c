//! Keyspaces and their options. Validation rejects contradictory options and names both of them.
//!
//! Users write a [`KeyspaceSpec`], in which every option is optional. [`KeyspaceSpec::resolve`] turns it into complete,
//! valid [`KeyspaceOptions`]. A [`Keyspace`] is the entry in the cluster map: options, slots and changes in progress.
//!
//! The rules depend on three classes of modes:
//!
//! | class | modes | property |
//! | --- | --- | --- |
//! | ordered | all but `leaderless` | A primary orders the writes in a log. |
//! | strict | `sync`, `raft`, `paxos` | A failover loses no acknowledged write. |
//! | voting | `raft`, `paxos` | A majority elects the primary and commits writes. |

mod alter;
mod leaderless;
mod option_list;
mod options;
mod required;
mod scale;
mod zones;

pub use alter::Alteration;
pub(crate) use alter::COPY_INSTEAD;
pub use options::{
    KeyspaceOption, KeyspaceOptions, KeyspaceSpec, OPTIONS, OptionChange, OptionModes, SpecField, Timing,
};
pub use scale::Scaling;
pub use zones::ZoneList;

use crate::limits::{MAX_NAME_BYTES, MAX_TRANSACTION_AGE, MAX_TXN_OPS};
use crate::partitioning::{Partitioning, slot_of, slot_of_range};
use crate::slot_table::SlotTable;
use fulcrum_types::{
    ClusterVersion, Fsync, GroupId, KeyRange, KeyspaceId, Level, LogPosition, Mode, NodeId, SLOTS, SessionToken, Slot,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;
use thiserror::Error;

const DEFAULT_REPLICATION_FACTOR: u32 = 3;
/// An error quotes at most this many characters of an invalid name.
pub(crate) const QUOTED_CHARS_MAX: usize = 80;
/// Maximum number of replicas per group.
pub const MAX_REPLICATION_FACTOR: u32 = 7;
/// Maximum number of groups per keyspace. Each of them then has one slot.
pub const MAX_GROUPS: u32 = SLOTS as u32;
/// Maximum number of groups with which a keyspace begins. A scale adds the others.
pub const MAX_INITIAL_GROUPS: u32 = 128;
/// Creating a keyspace must fit in one transaction of the metadata store. The transaction writes one configuration per
/// group, plus two keys of the cluster map: its head and the new keyspace's part.
const _: () = assert!(MAX_INITIAL_GROUPS as usize + 2 <= MAX_TXN_OPS);
/// Upper limit for the `heartbeat`, `lease` and `grace` options. It limits how long a failover must wait for the grace
/// to end.
const LONGEST_GRACE: Duration = Duration::from_secs(600);
/// Upper limit for the `idempotency_retention` and `tombstone_retention` options, because the retained write outcomes
/// and tombstones use disk space.
const LONGEST_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);
/// Maximum difference between the rates of any two monotonic clocks, in parts per million. Leases are safe only within
/// this bound.
pub const RATE_DRIFT_PPM: u32 = 10_000;
/// Pause between two attempts of a replica to become primary. The replicas of a group also stagger their campaigns by
/// this interval.
pub const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(200);

/// Why the options of a keyspace are invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum OptionsError {
    /// An option has an invalid value.
    #[error("{option}: {reason}")]
    Value {
        /// The option.
        option: &'static str,
        /// What is wrong, and which values are valid.
        reason: String,
    },
    /// Two options contradict each other.
    #[error("{first} and {second} contradict each other: {reason}")]
    Contradiction {
        /// One option and its value.
        first: String,
        /// The other option and its value.
        second: String,
        /// Why they contradict each other, and which values are valid.
        reason: String,
    },
}

fn invalid_value(option: &'static str, reason: impl Into<String>) -> OptionsError {
    OptionsError::Value { option, reason: reason.into() }
}

fn contradiction(first: impl ToString, second: impl ToString, reason: impl Into<String>) -> OptionsError {
    OptionsError::Contradiction { first: first.to_string(), second: second.to_string(), reason: reason.into() }
}

impl Default for Timing {
    fn default() -> Self {
        KeyspaceOptions::default().timing
    }
}

impl Timing {
    /// Checks the range of each timer, and the relations between the timers on which leases depend.
    fn validate(&self) -> Result<(), OptionsError> {
        for (option, time) in [("heartbeat", self.heartbeat), ("lease", self.lease), ("grace", self.grace)] {
            if time > LONGEST_GRACE {
                return Err(invalid_value(option, format!("use at most {} s", LONGEST_GRACE.as_secs())));
            }
        }
        if self.heartbeat < Duration::from_millis(5) {
            return Err(invalid_value("heartbeat", "use at least 5 ms"));
        }

        // The lease must lie between the heartbeat and the grace, with a margin on each side.
        let ms = |name: &str, time: Duration| format!("{name} = {} ms", time.as_millis());
        if self.heartbeat * 3 > self.lease {
            let reason = "the lease must survive two lost heartbeats; use lease >= 3 x heartbeat";
            return Err(contradiction(ms("heartbeat", self.heartbeat), ms("lease", self.lease), reason));
        }

        let slowest_lease = self.lease + self.lease / 1_000_000 * RATE_DRIFT_PPM;
        if self.grace <= slowest_lease {
            let reason =
                "a backup must not take over before the lease expires on the slowest clock; use grace > 1.01 x lease";
            return Err(contradiction(ms("lease", self.lease), ms("grace", self.grace), reason));
        }
        Ok(())
    }
}

impl Default for KeyspaceOptions {
    fn default() -> Self {
        Self::of(Mode::Sync, DEFAULT_REPLICATION_FACTOR)
    }
}

impl KeyspaceOptions {
    /// The limit of the keys and values in bytes, if the keyspace has one.
    #[must_use]
    pub fn quota(&self) -> Option<u64> {
        (self.max_bytes > 0).then_some(self.max_bytes)
    }

    /// Whether the groups keep a change history even without watches.
    #[must_use]
    pub fn has_history(&self) -> bool {
        !self.history.is_zero() || self.history_bytes > 0
    }

    /// Returns which part of a key determines its slot.
    #[must_use]
    pub fn partitioning(&self) -> Partitioning {
        match self.delimiter.map(u8::try_from) {
            Some(Ok(byte)) => Partitioning::Delimiter(byte),
            _ => Partitioning::HashTag,
        }
    }

    /// Rejects options that are out of range or contradict each other.
    pub fn validate(&self) -> Result<(), OptionsError> {
        self.validate_counts()?;
        self.validate_default_level()?;

        if self.mode.is_voting() {
            self.validate_voting()?;
        }
        self.validate_leaderless()?;
        self.validate_primary_zone()?;

        if self.delimiter.is_some_and(|delimiter| !delimiter.is_ascii_graphic()) {
            return Err(invalid_value("delimiter", "use one visible ASCII character"));
        }
        self.validate_retentions()?;
        self.timing.validate()
    }

    /// Checks the numbers of replicas and groups.
    fn validate_counts(&self) -> Result<(), OptionsError> {
        if !(1..=MAX_REPLICATION_FACTOR).contains(&self.replication_factor) {
            let reason = format!("{} is out of range; use 1 to {MAX_REPLICATION_FACTOR}", self.replication_factor);
            return Err(invalid_value("replication_factor", reason));
        }
        for (option, count) in [("max_groups", self.max_groups), ("groups", self.groups)] {
            if !(1..=MAX_GROUPS).contains(&count) {
                return Err(invalid_value(option, format!("{count} is out of range; use 1 to {MAX_GROUPS}")));
            }
        }
        if self.groups > self.max_groups {
            return Err(contradiction(
                format!("groups = {}", self.groups),
                format!("max_groups = {}", self.max_groups),
                "nothing was changed; use max_groups >= groups",
            ));
        }

        if self.min_in_sync == 0 {
            return Err(invalid_value("min_in_sync", "the count includes the primary; use 1 or more"));
        }
        if self.min_in_sync > self.replication_factor {
            return Err(contradiction(
                format!("min_in_sync = {}", self.min_in_sync),
                format!("replication_factor = {}", self.replication_factor),
                "no write could succeed; use min_in_sync <= replication_factor",
            ));
        }
        Ok(())
    }

    /// Checks that the mode can serve the default level, and that a staleness bound is in range.
    fn validate_default_level(&self) -> Result<(), OptionsError> {
        if !self.mode.is_strict() && self.default_level == Level::Linearizable {
            return Err(contradiction(
                format!("mode = {}", self.mode),
                "default_level = linearizable",
                "set default_level to bounded, session or eventual; or set mode to sync, raft or paxos",
            ));
        }
        if matches!(self.default_level, Level::Bounded(bound) if bound.is_zero() || bound > LONGEST_RETENTION) {
            return Err(invalid_value("default_level", "use a bound from 1 ms to 30 days, or use another level"));
        }
        Ok(())
    }

    fn validate_primary_zone(&self) -> Result<(), OptionsError> {
        let Some(zone) = self.primary_zone.as_deref().filter(|zone| !self.zones.allows(Some(zone))) else {
            return Ok(());
        };
        Err(contradiction(
            format!("zones = {}", self.zones),
            format!("primary_zone = {zone:.QUOTED_CHARS_MAX$}"),
            "the primary is one of the replicas; use a primary_zone in the list, or '' for none",
        ))
    }

    /// Checks how long outcomes and tombstones are kept. Only strict modes have transactions, which need a minimum.
    fn validate_retentions(&self) -> Result<(), OptionsError> {
        let retentions =
            [("idempotency_retention", self.idempotency_retention), ("tombstone_retention", self.tombstone_retention)];
        for (option, time) in retentions {
            if !(Duration::from_secs(1)..=LONGEST_RETENTION).contains(&time) {
                return Err(invalid_value(option, "out of range; use 1 s to 30 days"));
            }
        }

        if self.mode.is_strict() && self.tombstone_retention < 2 * MAX_TRANSACTION_AGE {
            let reason = format!(
                "use at least {} s (twice the maximum transaction age), so that a key version read by a \
                 transaction is not reused",
                2 * MAX_TRANSACTION_AGE.as_secs()
            );
            return Err(invalid_value("tombstone_retention", reason));
        }
        Ok(())
    }

    /// Rejects options that `raft` and `paxos` do not support.
    fn validate_voting(&self) -> Result<(), OptionsError> {
        // Both protocols rely on durable votes and on majorities. Each error states its reason.
        let mode = format!("mode = {}", self.mode);
        let replicas = self.replication_factor;
        if self.fsync != Fsync::Always {
            let reason = "a replica that forgets its vote in a crash can vote twice, so two primaries can be elected; \
                          use fsync = always";
            return Err(contradiction(mode, format!("fsync = {}", self.fsync), reason));
        }

        if replicas.is_multiple_of(2) {
            let fewer = replicas - 1;
            let more = replicas + 1;
            let reason = format!(
                "writes need a majority, so {replicas} replicas survive no more failures than {fewer}; use {fewer} or \
                 {more}"
            );
            return Err(contradiction(mode, format!("replication_factor = {replicas}"), reason));
        }

        if self.min_in_sync != majority(replicas) {
            let reason = format!("writes always need a majority; omit min_in_sync, or use {}", majority(replicas));
            return Err(contradiction(mode, format!("min_in_sync = {}", self.min_in_sync), reason));
        }
        Ok(())
    }
}

fn majority(replicas: u32) -> u32 {
    replicas / 2 + 1
}

impl KeyspaceSpec {
    /// Fills in the defaults and returns the validated options.
    pub fn resolve(&self) -> Result<KeyspaceOptions, OptionsError> {
        // The other defaults depend on the mode and the number of replicas.
        let mut named = KeyspaceOptions::default();
        named.set(self)?;

        let mut options = KeyspaceOptions::of(named.mode, named.replication_factor);
        options.groups = options.groups.min(named.max_groups);
        options.set(self)?;
        options.validate()?;
        Ok(options)
    }
}

/// Checks the name of a keyspace.
pub fn validate_name(name: &str) -> Result<(), OptionsError> {
    let is_legal = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_' || byte == b'-';
    if (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_legal) {
        return Ok(());
    }

    // If only the case is wrong, the error suggests the valid name.
    let shown: String = name.chars().take(QUOTED_CHARS_MAX).collect();
    let lower = name.to_ascii_lowercase();
    if lower != name && validate_name(&lower).is_ok() {
        return Err(invalid_value(
            "name",
            format!("'{shown}' contains capital letters, which are not allowed; use '{lower}'"),
        ));
    }
    Err(invalid_value(
        "name",
        format!("'{shown}' is not a valid name; use 1 to {MAX_NAME_BYTES} of the characters a-z, 0-9, _ and -"),
    ))
}

/// A keyspace of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Keyspace {
    /// The id, which is never reused. The metadata store has it in the key.
    #[serde(skip)]
    pub id: KeyspaceId,
    /// The name that clients use.
    pub name: String,
    /// The options that clients can rely on. While `fulcrum keyspace alter` is in progress, each option has its old or
    /// its new value, whichever guarantees less.
    pub options: KeyspaceOptions,
    /// The group of each slot.
    pub slots: SlotTable,
    /// Whether the keyspace was dropped. Clients no longer find it by its name. Its groups finish their transactions
    /// and are then removed.
    pub dropping: bool,
    /// The progress and history of option changes made with `fulcrum keyspace alter`.
    pub alteration: Alteration,
    /// The splits of its groups.
    pub scaling: Scaling,
    /// The version base with which every group starts. It is 0 unless a dropped keyspace had the same name.
    pub version_base: u64,
    /// The nodes that have given up a replica, and may not have deleted it, for example because they are down.
    /// Placement tracks the deletion only for nodes outside the keyspace's `zones`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former_nodes: BTreeSet<NodeId>,
    /// The cluster version in which the logs of its groups begin: the active one at its creation. `None` stands for
    /// version 1, whose releases reject this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initial_cluster_version: Option<ClusterVersion>,
}

impl Keyspace {
    /// Returns the slot of a key.
    #[must_use]
    pub fn slot_of(&self, key: &[u8]) -> Slot {
        slot_of(key, self.options.partitioning())
    }

    /// Returns the slot of all keys of a range, if they share one partition key.
    #[must_use]
    pub fn slot_of_range(&self, range: &KeyRange) -> Option<Slot> {
        slot_of_range(range, self.options.partitioning())
    }

    /// Returns the [position](Scaling::session_position) that a request to `group` needs, if it has a session.
    #[must_use]
    pub fn session_position(&self, group: GroupId, session: Option<&SessionToken>) -> Option<LogPosition> {
        self.scaling.session_position(group, &session?.groups)
    }

    /// Returns the group of a key.
    #[must_use]
    pub fn group_of(&self, key: &[u8]) -> GroupId {
        self.slots.group_of(self.slot_of(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_capital_letters_suggests_a_name() {
        let error = validate_name("Orders").unwrap_err().to_string();
        assert!(error.ends_with("use 'orders'"), "{error}");
    }

    fn spec(change: impl FnOnce(&mut KeyspaceSpec)) -> Result<KeyspaceOptions, String> {
        let mut spec = KeyspaceSpec::default();
        change(&mut spec);
        spec.resolve().map_err(|error| error.to_string())
    }

    fn refused(change: impl FnOnce(&mut KeyspaceSpec), words: &[&str]) {
        let message = spec(change).unwrap_err();
        for word in words {
            assert!(message.contains(word), "'{word}' is not in: {message}");
        }
    }

    #[test]
    fn default_options_are_valid() {
        let options = spec(|_| {}).unwrap();
        assert_eq!((options.mode, options.min_in_sync, options.default_level), (Mode::Sync, 2, Level::Linearizable));
        let options = spec(|s| s.mode = Some("async".into())).unwrap();
        assert_eq!((options.min_in_sync, options.default_level), (1, Level::Session));
        assert_eq!(spec(|s| s.replication_factor = Some(1)).unwrap().min_in_sync, 1);
        for (mode, replicas, majority) in [("raft", 1, 1), ("raft", 3, 2), ("paxos", 5, 3), ("paxos", 7, 4)] {
            let options = spec(|s| (s.mode, s.replication_factor) = (Some(mode.into()), Some(replicas))).unwrap();
            assert_eq!((options.min_in_sync, options.default_level), (majority, Level::Linearizable));
        }
    }

    #[test]
    fn voting_modes_reject_options_that_they_do_not_support() {
        for mode in ["raft", "paxos"] {
            let named = format!("mode = {mode}");
            let refused = |change: fn(&mut KeyspaceSpec), words: &[&str]| {
                let change = |s: &mut KeyspaceSpec| {
                    s.mode = Some(mode.into());
                    change(s);
                };
                refused(change, &[&[&*named][..], words].concat());
            };
            refused(|s| s.fsync = Some("never".into()), &["fsync = never", "use fsync = always"]);
            refused(|s| s.fsync = Some("interval".into()), &["fsync = interval"]);
            refused(
                |s| s.replication_factor = Some(4),
                &["replication_factor = 4", "no more failures than 3", "use 3 or 5"],
            );
            refused(|s| s.replication_factor = Some(2), &["use 1 or 3"]);
            refused(|s| s.min_in_sync = Some(1), &["min_in_sync = 1", "or use 2"]);
        }
    }

    #[test]
    fn errors_about_contradictions_name_both_options() {
        refused(|s| s.min_in_sync = Some(4), &["min_in_sync = 4", "replication_factor = 3"]);
        refused(
            |s| {
                s.mode = Some("async".into());
                s.default_level = Some("linearizable".into());
            },
            &["mode = async", "default_level = linearizable"],
        );
        let (zones, primary_zone) = (Some("eu-*".into()), Some("us-a".into()));
        refused(|s| (s.zones, s.primary_zone) = (zones, primary_zone), &["zones = eu-*", "primary_zone = us-a"]);
        let (lease, grace) = (Duration::from_millis(1000), Duration::from_millis(1010));
        refused(|s| (s.lease, s.grace) = (Some(lease), Some(grace)), &["lease = 1000 ms", "grace = 1010 ms"]);
        refused(|s| s.heartbeat = Some(Duration::from_millis(500)), &["heartbeat = 500 ms", "lease = 1000 ms"]);
    }

    #[test]
    fn errors_about_invalid_values_name_the_option() {
        refused(|s| s.replication_factor = Some(0), &["replication_factor", "1 to 7"]);
        refused(|s| s.groups = Some(1025), &["groups", "1 to 1024"]);
        refused(|s| s.max_groups = Some(0), &["max_groups", "1 to 1024"]);
        refused(|s| s.min_in_sync = Some(0), &["min_in_sync"]);
        refused(|s| s.mode = Some("fast".into()), &["mode", "'fast'", "paxos or leaderless"]);
        refused(|s| s.fsync = Some("often".into()), &["fsync", "'often'"]);
        refused(|s| s.default_level = Some("strong".into()), &["default_level", "'strong'"]);
        let endless = format!("bounded:{}s", u64::MAX);
        refused(|s| s.default_level = Some(endless), &["default_level", "30 days"]);
        refused(|s| s.default_level = Some("bounded:0ms".into()), &["default_level", "1 ms"]);
        refused(|s| s.delimiter = Some("::".into()), &["delimiter"]);
        refused(|s| s.delimiter = Some("\u{e9}".into()), &["delimiter"]);
        refused(|s| s.idempotency_retention = Some(Duration::ZERO), &["idempotency_retention"]);
        refused(|s| s.tombstone_retention = Some(Duration::from_secs(59)), &["tombstone_retention", "at least 60 s"]);
        refused(|s| s.tombstone_retention = Some(Duration::ZERO), &["tombstone_retention"]);
    }

    #[test]
    fn only_valid_keyspace_names_are_accepted() {
        for good in ["a", "user-data_2", &"x".repeat(63)] {
            assert_eq!(validate_name(good), Ok(()));
        }
        for bad in ["", "Users", "a b", "a/b", "\u{e9}", &"x".repeat(64)] {
            assert!(validate_name(bad).is_err(), "{bad}");
        }
    }
}
