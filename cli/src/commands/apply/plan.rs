//! Compares the file of `fulcrum apply` with the cluster, and finds the changes that must be refused.
//!
//! The plan has one step for each declared keyspace, and prints one line per keyspace:
//!
//! | mark | meaning |
//! | --- | --- |
//! | `+` | The keyspace will be created. |
//! | `~` | An **alter** will change its options, or a **scale** its number of groups. |
//! | `=` | It has the declared options, or is already changing to them. |
//! | `?` | The file does not name it. |
//!
//! The whole plan is refused if a step changes a fixed option, weakens durability, or exceeds the cluster's capacity.

use super::file::Declaration;
use crate::commands::keyspace::scale::final_groups;
use crate::commands::keyspace::{check_nodes_for, moves, options_of, state, summary, target_of, weakenings};
use anyhow::bail;
use fulcrum_client::{ClusterStatus, KeyspaceInfo};
use fulcrum_cluster::limits::{MAX_CLUSTER_GROUPS, MAX_KEYSPACES};
use fulcrum_cluster::{Keyspace, KeyspaceOptions, KeyspaceSpec, MapError, OptionsError, SlotTable};
use fulcrum_types::{GroupId, KeyspaceId, SLOTS};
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

/// The kind of a step.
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
    /// Describes the scale, the alter or the move in progress.
    in_progress: Option<String>,
    #[serde(skip)]
    pub declaration: &'a Declaration,
    /// The options after the step.
    #[serde(skip)]
    target: KeyspaceOptions,
}

/// An option whose value changes.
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
        let mut steps = Vec::new();
        let mut refusals = Vec::new();
        let mut added_groups = 0;
        for declaration in file {
            let current = existing.iter().find(|keyspace| keyspace.name == declaration.name);
            match Step::new(declaration, current, status) {
                Ok(step) => {
                    added_groups += step.added_groups(current);
                    steps.push(step);
                }
                Err(reason) => refusals.push(format!("keyspace '{}': {reason}", declaration.name)),
            }
        }

        // Steps that are possible one by one can exceed the limits of the cluster together.
        let created = steps.iter().filter(|step| step.action == Action::Create).count();
        refusals.extend(exceeded_limit("keyspaces", existing.len() + created, MAX_KEYSPACES));
        refusals.extend(exceeded_limit("groups", status.groups.len() + added_groups, MAX_CLUSTER_GROUPS));
        if !refusals.is_empty() {
            return Err(refusals);
        }

        let is_declared = |name: &String| file.iter().any(|declaration| declaration.name == *name);
        let not_in_file = existing
            .iter()
            .filter(|keyspace| !keyspace.dropping && !is_declared(&keyspace.name))
            .map(|keyspace| keyspace.name.clone())
            .collect();
        Ok(Plan { steps, not_in_file })
    }
}

/// Returns the reason for a refusal if `count` is above `limit`.
fn exceeded_limit(items: &str, count: usize, limit: usize) -> Option<String> {
    if count <= limit {
        return None;
    }
    Some(format!("the cluster would have {count} {items}, and the limit is {limit}; declare fewer"))
}

impl<'a> Step<'a> {
    /// Plans one keyspace. The error is the reason for a refusal.
    fn new(
        declaration: &'a Declaration,
        current: Option<&KeyspaceInfo>,
        status: &ClusterStatus,
    ) -> anyhow::Result<Self> {
        let mut step = match current {
            Some(keyspace) => Step::change(declaration, keyspace)?,
            None => Step::create(declaration),
        };

        if let Some(unreadable) = status.unreadable_keyspaces.iter().find(|keyspace| keyspace.name == step.name) {
            bail!("its metadata is unreadable: {}; see `fulcrum status`", unreadable.reason);
        }
        check_nodes_for(&step.target, current.map(target_of), status)?;

        if let Some(running) = moves::find(status, step.name).filter(|found| found.is_running()) {
            step.in_progress.get_or_insert_with(|| moves::describe(running));
            if step.action == Action::Keep && declaration.sets("zones") {
                step.action = Action::Wait;
            }
        }
        Ok(step)
    }

    fn create(declaration: &'a Declaration) -> Self {
        Step {
            name: &declaration.name,
            action: Action::Create,
            changes: Vec::new(),
            in_progress: None,
            declaration,
            target: declaration.options.clone(),
        }
    }

    /// Compares a declaration with the options that its keyspace has or is changing to.
    pub fn change(declaration: &'a Declaration, keyspace: &KeyspaceInfo) -> anyhow::Result<Self> {
        if keyspace.dropping {
            bail!(MapError::Dropping(keyspace.name.clone()));
        }

        // Compute the target as the cluster would: an alter changes the options, and a scale the groups.
        let groups = final_groups(keyspace);
        let before = KeyspaceOptions { groups, ..target_of(keyspace).clone() };
        let altered = altered(&before, &declaration.alteration())?;
        let target = KeyspaceOptions { groups: declaration.spec.groups.unwrap_or(0).max(groups), ..altered };
        target.validate()?;
        check_fixed_options(declaration, &target)?;
        check_durability(keyspace, &before, &target)?;

        // A scale in progress matters only until the keyspace has the declared number of groups.
        let changes: Vec<Change> = differences(&before, &target).collect();
        let must_wait = keyspace.becoming.is_some() || keyspace.options.groups < declaration.spec.groups.unwrap_or(0);
        let action = if !changes.is_empty() {
            Action::Change
        } else if must_wait {
            Action::Wait
        } else {
            Action::Keep
        };

        let is_changing = keyspace.becoming.is_some() || keyspace.target_groups.is_some();
        let in_progress = if is_changing { Some(state(keyspace)) } else { None };
        Ok(Step { name: &declaration.name, action, changes, in_progress, declaration, target })
    }

    /// Whether the step changes more than the number of groups.
    pub fn needs_alter(&self) -> bool {
        self.changes.iter().any(|change| change.option != "groups")
    }

    /// Number of groups that the step creates.
    fn added_groups(&self, current: Option<&KeyspaceInfo>) -> usize {
        let groups_before = match current {
            Some(keyspace) => final_groups(keyspace),
            None => 0,
        };
        self.target.groups.saturating_sub(groups_before) as usize
    }
}

/// Fails if a declared option differs from `target`, the result of the alter and the scale. It can never change.
fn check_fixed_options(declaration: &Declaration, target: &KeyspaceOptions) -> anyhow::Result<()> {
    let declared = KeyspaceOptions { groups: target.groups, ..declaration.options.clone() };
    if let Some(fixed) = differences(target, &declared).find(|fixed| declaration.sets(fixed.option)) {
        let Change { option, from, to } = fixed;
        bail!(
            "{option} cannot change from {from} to {to}; declare {from}, or copy the keys to a new keyspace with \
             `fulcrum export` and `fulcrum import`"
        );
    }
    Ok(())
}

/// Fails if `target` is less durable than both the current options and `before`, to which a change in progress leads.
/// Cancelling such a change is allowed, because clients cannot rely on its guarantees yet.
fn check_durability(keyspace: &KeyspaceInfo, before: &KeyspaceOptions, target: &KeyspaceOptions) -> anyhow::Result<()> {
    let weaker = weakenings(&keyspace.options, target);
    if !weaker.is_empty() && !weakenings(before, target).is_empty() {
        let weaker = weaker.join("; ");
        let name = &keyspace.name;
        bail!("{weaker}; if you accept that, make the change with `fulcrum keyspace alter {name}`");
    }
    Ok(())
}

/// Returns the options that `fulcrum keyspace alter` would lead to, by the rules that the metadata store applies.
fn altered(options: &KeyspaceOptions, spec: &KeyspaceSpec) -> Result<KeyspaceOptions, OptionsError> {
    // Only the options affect the result. The other fields have arbitrary values.
    let mut keyspace = Keyspace {
        id: KeyspaceId::default(),
        name: String::new(),
        options: options.clone(),
        slots: SlotTable::from_ranges(&[(0, SLOTS, GroupId(1))]).expect("the range covers all slots"),
        dropping: false,
        alteration: Default::default(),
        scaling: Default::default(),
        version_base: 0,
        former_nodes: Default::default(),
        initial_cluster_version: None,
    };
    keyspace.begin_alter(spec)?;
    Ok(keyspace.target().clone())
}

/// Returns the options that both sets have, with different values.
fn differences(old: &KeyspaceOptions, new: &KeyspaceOptions) -> impl Iterator<Item = Change> {
    let new_values: BTreeMap<_, _> = options_of(new).into_iter().collect();
    options_of(old)
        .into_iter()
        .filter_map(move |(option, from)| Some(Change { option, from, to: new_values.get(option)?.clone() }))
        .filter(|change| change.from != change.to)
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

        for name in &self.not_in_file {
            writeln!(f, "? {name}: not in the file; it stays as it is")?;
        }
        Ok(())
    }
}
