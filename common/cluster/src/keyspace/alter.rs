//! Changes the options of a keyspace while the keyspace keeps serving requests.
//!
//! A keyspace never guarantees more than all of its groups provide. Options that weaken a guarantee therefore apply
//! before the groups change. Options that strengthen one apply after the last group has changed.
//!
//! [`Keyspace::begin_alter`] records the new options. Routers then call [`Keyspace::continue_alter`] until the change
//! is complete. The cluster map holds all state, so any router can continue after a crash.
//!
//! A change between `async` and `raft` or `paxos` passes through `sync`. Three modes can therefore differ. For example,
//! from `async` to `raft`:
//!
//! | step | guaranteed to clients | requested from the groups | target |
//! | --- | --- | --- | --- |
//! | the change has begun | `async` | `async` | `raft` |
//! | first request | `async` | `sync` | `raft` |
//! | all groups are in `sync` | `async` | `raft` | `raft` |
//! | all groups are in `raft` | `raft` | `raft` | `raft` |

use super::{Keyspace, KeyspaceOptions, KeyspaceSpec, OPTIONS, OptionChange, OptionsError, ZoneList, invalid_value};
use fulcrum_types::{GroupConfiguration, Level, Mode, ModeChange};
use serde::{Deserialize, Serialize};

/// The advice for an option that is fixed when the keyspace is created.
pub(crate) const COPY_INSTEAD: &str =
    "nothing was changed; create another keyspace, and copy the keys with `fulcrum export` and `fulcrum import`";

/// The state of a keyspace's option changes: the change in progress, if any, and earlier mode changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Alteration {
    /// The options that the keyspace is changing to. `None` if no change is in progress.
    pub becoming: Option<KeyspaceOptions>,
    /// The mode with which the keyspace was created. Set at the first mode change.
    pub initial_mode: Option<Mode>,
    /// The last mode change that the groups were asked to make.
    pub mode_change: Option<ModeChange>,
}

impl KeyspaceSpec {
    /// Rejects options that are fixed when the keyspace is created.
    fn check_changeable(&self, current: &KeyspaceOptions) -> Result<(), OptionsError> {
        let is_other_kind = |mode: Mode| mode.is_ordered() != current.mode.is_ordered();
        if self.mode.as_ref().is_some_and(|mode| mode.parse().is_ok_and(is_other_kind)) {
            let reason = format!("a keyspace cannot change to or from leaderless; {COPY_INSTEAD}");
            return Err(invalid_value("mode", reason));
        }

        if *self != self.clone().changeable() {
            let changeable = OPTIONS.iter().filter(|option| option.change != OptionChange::Never);
            let names = Vec::from_iter(changeable.map(|option| option.name)).join(", ");
            let reason = format!("only {names} can be changed; `fulcrum keyspace scale` adds groups");
            return Err(invalid_value("options", reason));
        }
        Ok(())
    }

    /// Fills in the options that this spec omits. An option that has its default value in `current` stays omitted, so
    /// that it takes the default for the new mode and replication factor.
    fn inheriting_from(&self, current: &KeyspaceOptions) -> Self {
        let defaults = KeyspaceOptions::of(current.mode, current.replication_factor);
        let mut inherited = KeyspaceSpec { groups: Some(current.groups), ..current.spec().changeable() };
        if current.default_level == defaults.default_level {
            inherited.default_level = None;
        }

        // `raft` and `paxos` always need a majority, so they inherit no `min_in_sync`.
        let mode = self.mode.as_deref().map_or(Ok(current.mode), str::parse);
        if current.min_in_sync == defaults.min_in_sync || mode.is_ok_and(Mode::is_voting) {
            inherited.min_in_sync = None;
        }
        self.clone().or(inherited)
    }

    /// Whether this change lets a keyspace store more than its quota has allowed. Each replica stores the data again.
    #[must_use]
    pub fn raises_quota(&self, current: &KeyspaceOptions) -> bool {
        let Some(quota) = current.quota() else { return false };
        self.max_bytes.is_some_and(|bytes| bytes == 0 || bytes > quota)
            || self.replication_factor.is_some_and(|replicas| replicas > current.replication_factor)
    }

    /// Whether this change gives a keyspace another list of zones.
    #[must_use]
    pub fn changes_zones(&self, current: &KeyspaceOptions) -> bool {
        self.zones.as_ref().is_some_and(|text| text.parse().is_ok_and(|zones: ZoneList| current.zones != zones))
    }

    /// Returns `current` with the options of this spec applied.
    fn applied_to(&self, current: &KeyspaceOptions) -> Result<KeyspaceOptions, OptionsError> {
        self.check_changeable(current)?;
        let chosen = self.inheriting_from(current).resolve()?;

        // Earlier writes may be on only W of the old replicas. Other numbers would let quorum reads miss them.
        if !current.mode.is_ordered() && chosen.replication_factor != current.replication_factor {
            let reason = format!("a leaderless keyspace keeps its replication factor and its quorums; {COPY_INSTEAD}");
            return Err(invalid_value("replication_factor", reason));
        }

        // The fixed options must also suit the new mode. For example, `raft` needs `fsync = always`.
        let mut options = current.clone();
        options.adopt(&chosen, OptionChange::AtOnce);
        options.adopt(&chosen, OptionChange::InSteps);
        options
            .validate()
            .map_err(|error| invalid_value("mode", format!("{error}; only a new keyspace can set this option")))?;
        Ok(options)
    }
}

impl Keyspace {
    /// The mode with which the keyspace was created.
    #[must_use]
    pub fn initial_mode(&self) -> Mode {
        self.alteration.initial_mode.unwrap_or(self.options.mode)
    }

    /// The options that apply when the change in progress is complete. Without a change, the current options.
    #[must_use]
    pub fn target(&self) -> &KeyspaceOptions {
        self.alteration.becoming.as_ref().unwrap_or(&self.options)
    }

    /// Whether the groups can hold locks and decisions of transactions. A keyspace that has changed to `async` accepts
    /// no new transactions, but it finishes the earlier ones and reports their outcomes.
    #[must_use]
    pub fn may_hold_transactions(&self) -> bool {
        self.options.mode.is_strict() || self.alteration.mode_change.is_some()
    }

    /// The mode that the groups have or are changing to.
    fn requested_mode(&self) -> Mode {
        self.alteration.mode_change.map_or(self.options.mode, |change| change.to)
    }

    /// Begins a change, or amends the change in progress. Aborts the planned splits. A scale continues afterwards.
    ///
    /// # Errors
    /// The new options are invalid, or the groups cannot change to the new mode. The keyspace is then unchanged.
    pub fn begin_alter(&mut self, spec: &KeyspaceSpec) -> Result<(), OptionsError> {
        let target = spec.applied_to(self.target())?;
        let options = &mut self.options;

        // A fork has the mode of its parent, and `becoming` has a fixed number of groups.
        if *options != target {
            self.scaling.plans.clear();
        }
        options.adopt(&target, OptionChange::AtOnce);
        let scale = self.scaling.target.map(|groups| groups.min(options.max_groups));
        self.scaling.target = scale.filter(|groups| *groups > options.groups);

        // Lower numbers apply at once, unless the keyspace is leaving `raft` or `paxos`. They could be invalid there.
        if !options.mode.is_voting() || target.mode.is_voting() {
            options.replication_factor = options.replication_factor.min(target.replication_factor);
            options.min_in_sync = options.min_in_sync.min(target.min_in_sync);
        }
        // `async` cannot serve linearizable reads, so that default waits for the new mode.
        if target.default_level != Level::Linearizable || !options.mode.may_lose_writes() {
            options.default_level = target.default_level;
        }

        // Whatever has not applied yet is left to `continue_alter`.
        if *options != target || self.alteration.becoming.is_some() {
            self.alteration.becoming = Some(target);
        }
        Ok(())
    }

    /// Whether the option change must still wait for `group`. This is the case if the group has not changed its mode
    /// yet, or has too few in-sync replicas for the new options.
    fn waits_for(&self, group: &GroupConfiguration) -> bool {
        let current = &self.options;
        let target = self.target();
        let members = group.replicas.iter().filter(|node| group.is_in_sync(**node)).count();
        let lacks = |old: u32, new: u32| new > old && members < new as usize;
        group.mode_change != self.alteration.mode_change
            || lacks(current.replication_factor, target.replication_factor)
            || lacks(current.min_in_sync, target.min_in_sync)
    }

    /// Takes the next step of the change in progress, if the configurations of the groups allow it. Returns whether the
    /// keyspace has changed.
    pub fn continue_alter(&mut self, groups: &[GroupConfiguration]) -> bool {
        let Some(target) = self.alteration.becoming.clone() else {
            return false;
        };

        let from = self.requested_mode();
        let next = if from.can_change_to(target.mode) { target.mode } else { Mode::Sync };
        let is_waiting = groups.iter().any(|group| self.waits_for(group));

        // No mode change is left to request. The new options apply as soon as all groups provide them.
        if next == from {
            if is_waiting {
                return false;
            }
            self.options = target;
            self.alteration.becoming = None;
            return true;
        }

        // Start a change from `sync` to another mode only when all groups are ready and every replica is in sync. The
        // reasons: `async` disables transactions, and a group that is still in `async` cannot change to `raft` or
        // `paxos`. A return to the kind of mode that the keyspace guarantees cancels a change and need not wait.
        let guaranteed = self.options.mode;
        let cancels = next == guaranteed || (next.is_voting() && guaranteed.is_voting());
        let leaves_sync = from == Mode::Sync && !cancels;
        let is_fully_in_sync = |group: &GroupConfiguration| group.replicas.iter().all(|node| group.is_in_sync(*node));
        if leaves_sync && (is_waiting || !groups.iter().all(is_fully_in_sync)) {
            return false;
        }

        self.request_mode(next);
        true
    }

    /// Asks the groups to change their mode. A mode that guarantees less applies to clients at once.
    fn request_mode(&mut self, next: Mode) {
        self.alteration.initial_mode = Some(self.initial_mode());
        let number = ModeChange::number_of(self.alteration.mode_change) + 1;
        self.alteration.mode_change = Some(ModeChange { number, to: next });
        if next.may_lose_writes() {
            self.options.mode = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slot_table::SlotTable;
    use fulcrum_types::{Fsync, GroupId, KeyspaceId, Member, NodeId, SLOTS};

    fn keyspace(mode: Mode) -> Keyspace {
        Keyspace {
            id: KeyspaceId(1),
            name: "a".into(),
            options: KeyspaceOptions::of(mode, 3),
            slots: SlotTable::from_ranges(&[(0, SLOTS, GroupId(1))]).unwrap(),
            dropping: false,
            alteration: Alteration::default(),
            scaling: Default::default(),
            version_base: 0,
            former_nodes: Default::default(),
            initial_cluster_version: None,
        }
    }

    fn alter(keyspace: &mut Keyspace, set: impl FnOnce(&mut KeyspaceSpec)) -> Result<(), String> {
        let mut spec = KeyspaceSpec::default();
        set(&mut spec);
        keyspace.begin_alter(&spec).map_err(|error| error.to_string())
    }

    fn change_mode(keyspace: &mut Keyspace, mode: &str) -> Result<(), String> {
        alter(keyspace, |spec| spec.mode = Some(mode.into()))
    }

    /// Returns the configuration of a group that has completed the last requested mode change.
    fn group(keyspace: &Keyspace, in_sync: u64) -> GroupConfiguration {
        GroupConfiguration {
            replicas: (1..=in_sync.max(3)).map(NodeId).collect(),
            in_sync: (1..=in_sync).map(|node| Member::new(node, node)).collect(),
            mode_change: keyspace.alteration.mode_change,
            ..GroupConfiguration::default()
        }
    }

    #[test]
    fn async_changes_to_raft_through_sync_and_promises_more_only_at_the_end() {
        let mut k = keyspace(Mode::Async);
        change_mode(&mut k, "raft").unwrap();
        for step in [Mode::Sync, Mode::Raft] {
            let behind = group(&k, 3);
            assert!(k.continue_alter(&[group(&k, 3)]));
            assert_eq!(k.requested_mode(), step);
            assert!(!k.continue_alter(&[group(&k, 3), behind]));
            assert_eq!(k.options, KeyspaceOptions::of(Mode::Async, 3));
        }
        assert!(k.continue_alter(&[group(&k, 3)]));
        assert_eq!(k.options, KeyspaceOptions::of(Mode::Raft, 3));
        assert_eq!((k.initial_mode(), k.alteration.becoming), (Mode::Async, None));
    }

    #[test]
    fn raft_changes_to_async_through_sync_and_its_options_stay_valid() {
        let mut k = keyspace(Mode::Raft);
        change_mode(&mut k, "async").unwrap();
        alter(&mut k, |spec| spec.replication_factor = Some(2)).unwrap();
        for (step, stated) in [(Mode::Sync, Mode::Raft), (Mode::Async, Mode::Async)] {
            let behind = group(&k, 3);
            assert!(k.continue_alter(&[group(&k, 3)]));
            assert!(!k.continue_alter(&[group(&k, 3), behind]));
            assert_eq!((k.requested_mode(), k.options.mode), (step, stated));
            k.options.validate().unwrap();
        }
        assert!(k.continue_alter(&[group(&k, 3)]));
        assert_eq!(k.options, KeyspaceOptions::of(Mode::Async, 2));
    }

    #[test]
    fn a_change_from_raft_to_sync_can_be_cancelled_while_a_group_waits() {
        let mut k = keyspace(Mode::Raft);
        let unchanged = [group(&k, 3)];
        for mode in ["sync", "raft"] {
            change_mode(&mut k, mode).unwrap();
            assert!(k.continue_alter(&unchanged));
        }
        assert!(k.continue_alter(&[group(&k, 3)]));
        assert_eq!(k.options, KeyspaceOptions::of(Mode::Raft, 3));
        assert_eq!(k.alteration.becoming, None);
    }

    #[test]
    fn a_cancelled_change_to_async_promises_more_only_when_the_groups_confirm_it() {
        let mut k = keyspace(Mode::Sync);
        let unchanged = [group(&k, 3)];
        change_mode(&mut k, "async").unwrap();
        assert!(k.continue_alter(&unchanged));
        change_mode(&mut k, "sync").unwrap();
        assert!(k.continue_alter(&unchanged));
        // The change back to `sync` must wait for the groups, because a primary with the previous cluster map could
        // still switch its group to `async`.
        assert!(!k.continue_alter(&unchanged));
        assert_eq!(k.options, KeyspaceOptions::of(Mode::Async, 3));
        assert!(k.continue_alter(&[group(&k, 3)]));
        assert_eq!(k.options, KeyspaceOptions::of(Mode::Sync, 3));
    }

    #[test]
    fn a_keyspace_stays_in_sync_mode_while_a_replica_is_missing() {
        for mode in ["raft", "async"] {
            let mut k = keyspace(Mode::Sync);
            change_mode(&mut k, mode).unwrap();
            assert!(!k.continue_alter(&[group(&k, 2)]));
            change_mode(&mut k, "sync").unwrap();
            assert!(k.continue_alter(&[group(&k, 2)]));
            assert_eq!(k, keyspace(Mode::Sync));
        }
    }

    #[test]
    fn lower_numbers_apply_at_once_and_higher_ones_wait_for_the_replicas() {
        let mut k = keyspace(Mode::Raft);
        alter(&mut k, |spec| spec.replication_factor = Some(5)).unwrap();
        assert!(!k.continue_alter(&[group(&k, 4)]));
        assert!(k.continue_alter(&[group(&k, 5)]));
        assert_eq!(k.options, KeyspaceOptions::of(Mode::Raft, 5));
        alter(&mut k, |spec| spec.replication_factor = Some(3)).unwrap();
        assert_eq!(k, keyspace(Mode::Raft));
    }

    #[test]
    fn a_change_to_or_from_leaderless_is_rejected_and_names_export_and_import() {
        for ordered in [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos] {
            for (from, to) in [(ordered, Mode::Leaderless), (Mode::Leaderless, ordered)] {
                let mut k = keyspace(from);
                let error = change_mode(&mut k, &to.to_string()).unwrap_err();
                assert!(error.contains("`fulcrum export` and `fulcrum import`"), "{error}");
                assert_eq!(k, keyspace(from));
            }
        }
    }

    #[test]
    fn each_limit_of_the_history_changes_at_once_and_by_itself() {
        let mut k = keyspace(Mode::Sync);
        alter(&mut k, |spec| spec.history = Some(std::time::Duration::from_secs(9))).unwrap();
        alter(&mut k, |spec| spec.history_bytes = Some(7)).unwrap();
        assert_eq!((k.options.history.as_secs(), k.options.history_bytes, &k.alteration.becoming), (9, 7, &None));
    }

    #[test]
    fn wait_after_restart_applies_at_once_and_survives_other_changes() {
        let mut k = keyspace(Mode::Sync);
        alter(&mut k, |spec| spec.wait_after_restart = Some(true)).unwrap();
        assert!(k.options.wait_after_restart && k.alteration.becoming.is_none());
        change_mode(&mut k, "raft").unwrap();
        assert!(k.target().wait_after_restart);
        alter(&mut k, |spec| spec.wait_after_restart = Some(false)).unwrap();
        assert!(!k.options.wait_after_restart && !k.target().wait_after_restart);
    }

    #[test]
    fn primary_zone_applies_at_once_survives_other_changes_and_can_be_cleared() {
        let mut k = keyspace(Mode::Sync);
        alter(&mut k, |spec| spec.primary_zone = Some("a".into())).unwrap();
        assert_eq!((k.options.primary_zone.as_deref(), &k.alteration.becoming), (Some("a"), &None));
        change_mode(&mut k, "raft").unwrap();
        assert_eq!(k.target().primary_zone.as_deref(), Some("a"));
        alter(&mut k, |spec| spec.primary_zone = Some(String::new())).unwrap();
        assert_eq!((&k.options.primary_zone, &k.target().primary_zone), (&None, &None));
        let error = alter(&mut keyspace(Mode::Leaderless), |spec| spec.primary_zone = Some("a".into())).unwrap_err();
        assert!(error.contains("omit primary_zone"), "{error}");
    }

    #[test]
    fn impossible_changes_are_rejected_and_change_nothing() {
        let mut k = keyspace(Mode::Raft);
        assert!(alter(&mut k, |spec| spec.replication_factor = Some(4)).unwrap_err().contains("use 3 or 5"));
        assert!(alter(&mut k, |spec| spec.groups = Some(2)).unwrap_err().contains("can be changed"));
        assert_eq!(k, keyspace(Mode::Raft));
        let mut k = keyspace(Mode::Sync);
        k.options.fsync = Fsync::Never;
        assert!(change_mode(&mut k, "raft").unwrap_err().contains("fsync = always"));
    }
}
