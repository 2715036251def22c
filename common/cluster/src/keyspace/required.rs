//! Decides whether an existing keyspace can serve a program that wants to create it with certain options.
//!
//! The keyspace must keep all that the named options would keep. It may be stronger, and may differ in options that
//! protect no data, such as `groups` and `zones`.

use super::{Keyspace, KeyspaceOptions, KeyspaceSpec};
use fulcrum_types::{Fsync, Level, Mode, RequestError};
use std::fmt::Display;

impl Keyspace {
    /// Checks that the keyspace is at least as strong as each option that `required` names. During an alter, that must
    /// hold for the present options and for those that it changes to.
    ///
    /// # Errors
    /// Names each weaker option, or the option whose value cannot be parsed.
    pub fn check_required(&self, required: &KeyspaceSpec) -> Result<(), RequestError> {
        for (verb, options) in [("exists with", &self.options), ("is changing to", self.target())] {
            // An option that the spec omits keeps its value, and so cannot be weaker.
            let mut wanted = options.clone();
            wanted.set(required).map_err(|error| RequestError::Invalid { reason: error.to_string() })?;

            let names_quorums = required.write_quorum.is_some() && required.read_quorum.is_some();
            let weaker = options.weaker_than(&wanted, names_quorums);
            if weaker.is_empty() {
                continue;
            }

            let name = &self.name;
            let step = if self.alteration.becoming.is_some() {
                format!("see its change in progress with `fulcrum keyspace show {name}`")
            } else if options.can_be_altered_to(&wanted) {
                format!("strengthen it with `fulcrum keyspace alter {name}`")
            } else {
                "create a keyspace with another name".to_owned()
            };
            let weaker = weaker.join(", ");
            let reason = format!(
                "keyspace '{name}' {verb} {weaker}; nothing was changed; {step}, or do not name such an option"
            );
            return Err(RequestError::Invalid { reason });
        }
        Ok(())
    }
}

impl KeyspaceOptions {
    /// Describes each option with which a keyspace can lose what `wanted` would keep.
    fn weaker_than(&self, wanted: &Self, names_quorums: bool) -> Vec<String> {
        let mut weaker = Vec::new();
        let mut check = |option: &str, is_kept: bool, found: &dyn Display, wanted: &dyn Display| {
            if !is_kept {
                weaker.push(format!("{option} = {found} (the call requires {wanted})"));
            }
        };

        check("mode", mode_keeps(self.mode, wanted.mode), &self.mode, &wanted.mode);
        for (option, found, least) in [
            ("replication_factor", self.replication_factor, wanted.replication_factor),
            ("min_in_sync", self.min_in_sync, wanted.min_in_sync),
            ("write_quorum", self.write_quorum, wanted.write_quorum),
            ("read_quorum", self.read_quorum, wanted.read_quorum),
        ] {
            check(option, found >= least, &found, &least);
        }
        check("fsync", fsync_keeps(self.fsync, wanted.fsync), &self.fsync, &wanted.fsync);
        check("conflicts", self.conflicts == wanted.conflicts, &self.conflicts, &wanted.conflicts);
        let is_kept = level_keeps(self.default_level, wanted.default_level);
        check("default_level", is_kept, &self.default_level, &wanted.default_level);

        // With more replicas, a read can miss a write although neither quorum is smaller.
        if names_quorums && self.replication_factor > wanted.replication_factor && wanted.quorums_overlap() {
            check("replication_factor", self.quorums_overlap(), &self.replication_factor, &"overlapping quorums");
        }
        weaker
    }

    fn quorums_overlap(&self) -> bool {
        self.write_quorum.saturating_add(self.read_quorum) > self.replication_factor
    }

    /// Whether only options are weaker that an alter can change.
    fn can_be_altered_to(&self, wanted: &Self) -> bool {
        let mut altered = Self { default_level: wanted.default_level, ..self.clone() };
        if self.mode.is_ordered() && wanted.mode.is_ordered() {
            altered.mode = wanted.mode;
            altered.replication_factor = wanted.replication_factor;
            altered.min_in_sync = wanted.min_in_sync;
        }
        altered.weaker_than(wanted, true).is_empty()
    }
}

fn mode_keeps(found: Mode, wanted: Mode) -> bool {
    found == wanted || (found.is_strict() && wanted.is_ordered())
}

fn fsync_keeps(found: Fsync, wanted: Fsync) -> bool {
    found == wanted || found == Fsync::Always || wanted == Fsync::Never
}

/// `bounded` and `session` do not imply each other.
fn level_keeps(found: Level, wanted: Level) -> bool {
    match (found, wanted) {
        (Level::Linearizable, _) | (_, Level::Eventual) => true,
        (Level::Bounded(found), Level::Bounded(wanted)) => found <= wanted,
        _ => found == wanted,
    }
}

#[cfg(test)]
mod tests;
