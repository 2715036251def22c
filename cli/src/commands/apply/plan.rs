//! Compares the file of `fulcrum apply` with the cluster, and finds the changes that must be refused.

use super::file::Declaration;
use crate::commands::keyspace::{options_of, state, summary, target_of, weakenings};
use fulcrum_client::{ClusterStatus, KeyspaceInfo};
use fulcrum_cluster::limits::{MAX_CLUSTER_GROUPS, MAX_KEYSPACES};
use fulcrum_cluster::placement::count_machines;
use fulcrum_cluster::{
    ClusterId, ClusterMap, Keyspace, KeyspaceOptions, KeyspaceSpec, MapError, NodeInfo, OptionsError, SlotTable,
};
use fulcrum_types::{GroupId, KeyspaceId, NodeId, SLOTS};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;

/// What `fulcrum apply` will do.
#[derive(Debug)]
pub(super) struct Plan<'a> {
    /// One step for each keyspace of the file.
    pub steps: Vec<Step<'a>>,
    /// The keyspaces that the file does not name. They stay as they are.
    pub not_in_file: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Action {
    Create,
    Change,
    /// A change in progress already leads to the declared options.
    Wait,
    Keep,
}

/// What `fulcrum apply` will do with one keyspace.
#[derive(Debug, Serialize)]
pub(super) struct Step<'a> {
    pub name: &'a str,
    pub action: Action,
    changes: Vec<Change>,
    /// Describes the scale or the alter in progress.
    in_progress: Option<String>,
    #[serde(skip)]
    pub declaration: &'a Declaration,
    /// The options after the step.
    #[serde(skip)]
    target: KeyspaceOptions,
}

#[derive(Debug, Serialize)]
struct Change {
    option: &'static str,
    from: String,
    to: String,
}

impl<'a> Plan<'a> {
    /// Plans all keyspaces. The error has one reason for each keyspace that cannot be applied.
    pub fn new(
        file: &'a [Declaration],
        existing: &[KeyspaceInfo],
        status: &ClusterStatus,
    ) -> Result<Self, Vec<String>> {
        let (mut steps, mut refusals, mut added_groups) = (Vec::new(), Vec::new(), 0);
        for declaration in file {
            let found = existing.iter().find(|keyspace| keyspace.name == declaration.name);
            let step = found.map_or_else(|| Ok(Step::create(declaration)), |found| Step::change(declaration, found));
            match step.and_then(|step| step.check_cluster(found, status).map(|()| step)) {
                Ok(step) => {
                    added_groups += step.added_groups(found);
                    steps.push(step);
                }
                Err(reason) => refusals.push(format!("keyspace '{}': {reason}", declaration.name)),
            }
        }
        let created = steps.iter().filter(|step| step.action == Action::Create).count();
        for (what, count, limit) in [
            ("keyspaces", existing.len() + created, MAX_KEYSPACES),
            ("groups", status.groups.len() + added_groups, MAX_CLUSTER_GROUPS),
        ] {
            if count > limit {
                refusals
                    .push(format!("the cluster would have {count} {what}, and the limit is {limit}; declare fewer"));
            }
        }
        let is_declared = |name: &String| file.iter().any(|declaration| declaration.name == *name);
        let others = existing.iter().filter(|keyspace| !keyspace.dropping && !is_declared(&keyspace.name));
        let not_in_file = others.map(|keyspace| keyspace.name.clone()).collect();
        if refusals.is_empty() { Ok(Plan { steps, not_in_file }) } else { Err(refusals) }
    }
}

impl<'a> Step<'a> {
    fn create(declaration: &'a Declaration) -> Self {
        let (name, target) = (&declaration.name, declaration.options.clone());
        Step { name, action: Action::Create, changes: Vec::new(), in_progress: None, declaration, target }
    }

    /// Compares a declaration with the options that its keyspace has or is changing to.
    pub fn change(declaration: &'a Declaration, keyspace: &KeyspaceInfo) -> Result<Self, String> {
        if keyspace.dropping {
            return Err(MapError::Dropping(keyspace.name.clone()).to_string());
        }
        let groups = target_groups(keyspace).unwrap_or(keyspace.groups.len() as u32);
        let before = KeyspaceOptions { groups, ..target_of(keyspace).clone() };
        let altered = altered(&before, &declaration.alteration()).map_err(|error| error.to_string())?;
        let target = KeyspaceOptions { groups: declaration.spec.groups.unwrap_or(groups), ..altered };
        if let Some(fixed) = differences(&target, &declaration.options).find(|fixed| declaration.sets(fixed.option)) {
            let Change { option, from, to } = fixed;
            return Err(format!(
                "{option} cannot change from {from} to {to}; declare {from}, or copy the keys to a new keyspace with \
                 `fulcrum export` and `fulcrum import`"
            ));
        }
        // A return to the stated options cancels a change in progress. It weakens nothing that clients rely on.
        let weaker = weakenings(&keyspace.options, &target);
        if !weaker.is_empty() && !weakenings(&before, &target).is_empty() {
            let (weaker, name) = (weaker.join("; "), &keyspace.name);
            return Err(format!("{weaker}; if you accept that, make the change with `fulcrum keyspace alter {name}`"));
        }
        let changes: Vec<Change> = differences(&before, &target).collect();
        let is_busy = keyspace.becoming.is_some() || (keyspace.scaling.is_some() && declaration.sets("groups"));
        let action = match (changes.is_empty(), is_busy) {
            (false, _) => Action::Change,
            (true, true) => Action::Wait,
            (true, false) => Action::Keep,
        };
        let in_progress = (keyspace.becoming.is_some() || keyspace.scaling.is_some()).then(|| state(keyspace));
        Ok(Step { name: &declaration.name, action, changes, in_progress, declaration, target })
    }

    /// Whether the step changes more than the number of groups.
    pub fn needs_alter(&self) -> bool {
        self.changes.iter().any(|change| change.option != "groups")
    }

    fn added_groups(&self, before: Option<&KeyspaceInfo>) -> usize {
        let groups = |keyspace: &KeyspaceInfo| target_groups(keyspace).map_or(keyspace.groups.len(), |n| n as usize);
        (self.target.groups as usize).saturating_sub(before.map_or(0, groups))
    }

    /// Checks the nodes and zones that the step needs, as the metadata store will.
    fn check_cluster(&self, before: Option<&KeyspaceInfo>, status: &ClusterStatus) -> Result<(), String> {
        if let Some(unreadable) = status.unreadable_keyspaces.iter().find(|one| one.name == self.name) {
            return Err(format!("its metadata is unreadable: {}; see `fulcrum status`", unreadable.reason));
        }
        let (old, replication_factor) = (before.map(target_of), self.target.replication_factor);
        let usable = || status.nodes.iter().filter(|node| !node.draining);
        let nodes = count_machines(usable().map(|node| node.machine.as_deref()));
        if old.is_none_or(|old| old.replication_factor < replication_factor) && nodes < replication_factor as usize {
            return Err(MapError::TooFewNodes { replication_factor, nodes }.to_string());
        }
        let nodes =
            count_machines(usable().filter(|node| node.leased != Some(false)).map(|node| node.machine.as_deref()));
        if before.is_some() && self.added_groups(before) > 0 && nodes < replication_factor as usize {
            return Err(MapError::TooFewLiveNodes { replication_factor, nodes }.to_string());
        }
        if !self.declaration.sets("primary_zone") || (before.is_some() && !self.needs_alter()) {
            return Ok(());
        }
        let mut map = ClusterMap::new(ClusterId::of_number(0));
        for node in status.nodes.iter().filter(|node| !node.zone.is_empty()) {
            map.set_node(
                NodeId(node.id),
                NodeInfo { address: node.address.clone(), zone: Some(node.zone.clone()), machine: None },
            );
        }
        map.check_primary_zone(&self.target).map_err(|error| error.to_string())
    }
}

/// Returns the number of groups after the scale in progress, if any. `None` while a cancelled scale is ending.
pub(super) fn target_groups(keyspace: &KeyspaceInfo) -> Option<u32> {
    keyspace.scaling.map_or(Some(keyspace.options.groups), |scale| (!scale.cancelled).then_some(scale.to_groups))
}

/// Returns the options that `fulcrum keyspace alter` would lead to, by the rules that the metadata store applies.
fn altered(options: &KeyspaceOptions, spec: &KeyspaceSpec) -> Result<KeyspaceOptions, OptionsError> {
    let mut keyspace = Keyspace {
        id: KeyspaceId::default(),
        name: String::new(),
        options: options.clone(),
        slots: SlotTable::from_ranges(&[(0, SLOTS, GroupId(1))]).expect("the range covers all slots"),
        dropping: false,
        alteration: Default::default(),
        scaling: Default::default(),
        version_base: 0,
    };
    keyspace.begin_alter(spec)?;
    Ok(keyspace.target().clone())
}

fn differences(from: &KeyspaceOptions, to: &KeyspaceOptions) -> impl Iterator<Item = Change> {
    let mut new: BTreeMap<_, _> = options_of(to).into_iter().collect();
    let all = options_of(from).into_iter();
    let pairs = all.filter_map(move |(option, from)| Some(Change { option, from, to: new.remove(option)? }));
    pairs.filter(|change| change.from != change.to)
}

impl fmt::Display for Plan<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for step in &self.steps {
            let changes = step.changes.iter().map(|Change { option, from, to }| format!("{option} {from} -> {to}"));
            let (mark, text) = match step.action {
                Action::Create => ('+', summary(&step.target)),
                Action::Change => ('~', changes.collect::<Vec<_>>().join(", ")),
                Action::Wait | Action::Keep => ('=', "no change".to_owned()),
            };
            let in_progress = step.in_progress.as_ref().map(|state| format!(" (now {state})")).unwrap_or_default();
            writeln!(f, "{mark} {}: {text}{in_progress}", step.name)?;
        }
        self.not_in_file.iter().try_for_each(|name| writeln!(f, "? {name}: not in the file; it stays as it is"))
    }
}
