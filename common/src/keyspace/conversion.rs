//! Keyspaces whose groups have different modes.
//!
//! A group cannot change between an ordered mode and `leaderless`. A **conversion** therefore adds groups in the new
//! mode and moves all slots there. Meanwhile, the keyspace states the `leaderless` options, which guarantee less. The
//! old groups are then retired, and they keep their options until a router removes them.

use super::{Alteration, Keyspace, KeyspaceOptions, KeyspaceSpec, OptionsError, value};
use bytes::Bytes;
use fulcrum_types::{GroupId, Mode, ModeChange, SlotSet};
use std::collections::BTreeSet;
use std::sync::Arc;

/// What a change from `leaderless` to an ordered mode does with a key that has siblings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Resolution {
    /// The change waits until a client has replaced the siblings by one value.
    #[default]
    Wait,
    /// The value with the latest timestamp stays. The other values are dropped.
    LastWriterWins,
}

/// Number of keys that [`siblings_remain`] names.
const KEYS_SHOWN: usize = 10;

/// Explains that these keys prevent a change to an ordered mode.
#[must_use]
pub fn siblings_remain(keys: &[Bytes]) -> String {
    let shown = |key: &Bytes| format!("'{}'", key[..key.len().min(80)].escape_ascii());
    let shown: Vec<String> = keys.iter().take(KEYS_SHOWN).map(shown).collect();
    let more = if keys.len() < KEYS_SHOWN {
        ""
    } else {
        " and possibly more"
    };
    format!(
        "an ordered mode stores one value per key, but these keys have siblings: {}{more}; write one value to each \
         with its context, or run `fulcrum keyspace alter` with `--resolve last-writer-wins`",
        shown.join(", ")
    )
}

/// Groups whose options differ from those of their keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherGroups {
    /// The groups.
    pub groups: BTreeSet<GroupId>,
    /// Their options.
    pub options: KeyspaceOptions,
    /// Their [`Alteration::initial_mode`].
    pub initial_mode: Option<Mode>,
    /// Their [`Alteration::mode_change`].
    pub mode_change: Option<ModeChange>,
}

impl OtherGroups {
    /// Describes groups that have never changed their mode.
    #[must_use]
    pub fn new(groups: BTreeSet<GroupId>, options: KeyspaceOptions) -> Self {
        Self {
            groups,
            options,
            initial_mode: None,
            mode_change: None,
        }
    }
}

impl KeyspaceSpec {
    /// Returns the options of the groups that replace groups with the options `current`.
    fn converting(&self, current: &KeyspaceOptions) -> Result<KeyspaceOptions, OptionsError> {
        let fixed = [
            self.groups.is_some(),
            self.fsync.is_some(),
            self.delimiter.is_some(),
            self.idempotency_retention.or(self.tombstone_retention).is_some(),
            self.heartbeat.or(self.lease).or(self.grace).is_some(),
        ];
        if fixed.contains(&true) {
            let reason = "groups, fsync, delimiter, retentions and timers cannot be changed together with the mode";
            return Err(value("options", reason));
        }
        let defaults = KeyspaceOptions::of(current.mode, current.replication_factor);
        let own_level = Some(current.default_level).filter(|level| *level != defaults.default_level);
        let chosen = KeyspaceSpec {
            replication_factor: self.replication_factor.or(Some(current.replication_factor)),
            default_level: self.default_level.clone().or(own_level.map(|level| level.to_string())),
            ..self.clone()
        };
        let options = KeyspaceOptions {
            groups: current.groups,
            fsync: current.fsync,
            delimiter: current.delimiter,
            idempotency_retention: current.idempotency_retention,
            tombstone_retention: current.tombstone_retention,
            timing: current.timing,
            ..chosen.resolve()?
        };
        options
            .validate()
            .map_err(|error| value("mode", format!("{error}; only a new keyspace can set this option")))?;
        Ok(options)
    }

    /// The mode that the spec names. `None` if it names none, or an unknown one.
    #[must_use]
    pub fn named_mode(&self) -> Option<Mode> {
        self.mode.as_ref()?.parse().ok()
    }
}

impl Keyspace {
    fn others_with(&self, group: GroupId) -> Option<&OtherGroups> {
        let others = &self.alteration.other_groups;
        others.iter().find(|other| other.groups.contains(&group))
    }

    /// The options of one group of this keyspace.
    #[must_use]
    pub fn options_of(&self, group: GroupId) -> &KeyspaceOptions {
        self.others_with(group).map_or(&self.options, |other| &other.options)
    }

    /// Whether a group of this keyspace is leaderless.
    #[must_use]
    pub fn is_leaderless(&self, group: GroupId) -> bool {
        !self.options_of(group).mode.is_ordered()
    }

    /// Whether a group has the options and the mode changes that the keyspace states.
    #[must_use]
    pub fn states_options_of(&self, group: GroupId) -> bool {
        self.others_with(group).is_none()
    }

    /// Whether the keyspace is changing between an ordered mode and `leaderless`.
    #[must_use]
    pub fn is_converting(&self) -> bool {
        self.alteration.conversion.is_some()
    }

    /// Returns the keyspace with the options and the mode changes of one group. Replicas use it. The result does not
    /// know the options of other groups.
    #[must_use]
    pub fn for_group(self: &Arc<Self>, group: GroupId) -> Arc<Self> {
        if self.alteration.other_groups.is_empty() {
            return self.clone();
        }
        let mut keyspace = Self::clone(self);
        if let Some(other) = self.others_with(group) {
            keyspace.replace_options(other.clone(), BTreeSet::new());
        }
        if self.is_converting() || !self.states_options_of(group) {
            keyspace.alteration.becoming = None;
        }
        keyspace.alteration.other_groups.clear();
        Arc::new(keyspace)
    }

    /// The slots that a leaderless group serves: those that the map assigns to it and has not sealed.
    #[must_use]
    pub fn served_slots(&self, group: GroupId) -> SlotSet {
        let sealed = self.scaling.current.as_ref().map(|record| record.sealed);
        self.slots.set_of(group) - sealed.unwrap_or_default()
    }

    /// Whether `spec` begins or amends a conversion.
    #[must_use]
    pub fn is_converted_by(&self, spec: &KeyspaceSpec) -> bool {
        let is_ordered = self.target().mode.is_ordered();
        self.is_converting() || spec.named_mode().is_some_and(|mode| mode.is_ordered() != is_ordered)
    }

    /// States the options of `new`. Returns the previous options, as those of `groups`.
    fn replace_options(&mut self, new: OtherGroups, groups: BTreeSet<GroupId>) -> OtherGroups {
        OtherGroups {
            groups,
            options: std::mem::replace(&mut self.options, new.options),
            initial_mode: std::mem::replace(&mut self.alteration.initial_mode, new.initial_mode),
            mode_change: std::mem::replace(&mut self.alteration.mode_change, new.mode_change),
        }
    }

    /// Begins a conversion. `own` lists the groups that have the stated options.
    pub(crate) fn begin_conversion(
        &mut self,
        spec: &KeyspaceSpec,
        resolution: Resolution,
        own: BTreeSet<GroupId>,
    ) -> Result<(), OptionsError> {
        let target = spec.converting(&self.options)?;
        let new = OtherGroups::new(BTreeSet::new(), target.clone());
        let ordered = match target.mode.is_ordered() {
            true => new,
            false => self.replace_options(new, own),
        };
        self.alteration.other_groups.push(ordered);
        (self.alteration.becoming, self.alteration.conversion) = (Some(target), Some(resolution));
        Ok(())
    }

    /// Continues the conversion with another `resolution`, or reverses it. `spec` must describe one of its two sides.
    pub(crate) fn amend_conversion(&mut self, spec: &KeyspaceSpec, resolution: Resolution) -> Result<(), OptionsError> {
        let ordered = self.alteration.other_groups.last().map(|other| &other.options);
        let (leaderless, ordered) = (&self.options, ordered.unwrap_or(&self.options));
        let only_mode = KeyspaceSpec {
            mode: spec.mode.clone(),
            ..KeyspaceSpec::default()
        };
        let is_described = |side: &&KeyspaceOptions| {
            spec.named_mode() == Some(side.mode) && (*spec == only_mode || spec.converting(side).as_ref() == Ok(side))
        };
        let Some(target) = [leaderless, ordered].into_iter().find(is_described).cloned() else {
            let reason = format!(
                "the keyspace is changing to {}; until then, only `--mode leaderless` and `--mode {}` are accepted",
                self.target().mode,
                ordered.mode
            );
            return Err(value("options", reason));
        };
        if target != *self.target() {
            self.scaling.cancel();
        }
        (self.alteration.becoming, self.alteration.conversion) = (Some(target), Some(resolution));
        Ok(())
    }

    /// Whether the conversion moves slots to `group`.
    pub(crate) fn converts_to(&self, group: GroupId) -> bool {
        match self.target().mode.is_ordered() {
            true => (self.alteration.other_groups.last()).is_some_and(|ordered| ordered.groups.contains(&group)),
            false => self.states_options_of(group),
        }
    }

    /// Gives new groups the options to which the conversion leads.
    pub(crate) fn add_converted(&mut self, groups: &[GroupId]) {
        let is_ordered = self.target().mode.is_ordered();
        if let Some(ordered) = self.alteration.other_groups.last_mut().filter(|_| is_ordered) {
            ordered.groups.extend(groups);
        }
    }

    /// Ends a conversion whose slots have all moved. `own` lists the groups that have the stated options.
    pub(crate) fn finish_conversion(&mut self, own: BTreeSet<GroupId>) {
        let is_ordered = self.target().mode.is_ordered();
        if let Some(ordered) = self.alteration.other_groups.pop_if(|_| is_ordered) {
            let leaderless = self.replace_options(ordered, own);
            self.alteration.other_groups.push(leaderless);
        }
        (self.alteration.becoming, self.alteration.conversion) = (None, None);
        self.alteration.other_groups.retain(|other| !other.groups.is_empty());
    }
}

impl Alteration {
    /// Forgets the options of a group that was removed.
    pub(crate) fn remove_group(&mut self, group: GroupId) {
        for other in &mut self.other_groups {
            other.groups.remove(&group);
        }
        if self.conversion.is_none() {
            self.other_groups.retain(|other| !other.groups.is_empty());
        }
    }
}
