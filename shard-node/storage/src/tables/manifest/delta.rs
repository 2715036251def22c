//! The difference between two manifests. Its size follows the tables that have changed, even within a large tree.
//!
//! A whole manifest is stored as its difference from the empty one.

use super::Manifest;
use crate::keys::TreeId;
use crate::pins::PinId;
use crate::tables::{FileSummary, Table, Tree, Trees};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The changed entries of a map. `None` removes an entry.
type MapDelta<K, D> = Vec<(K, Option<D>)>;

/// Turns one manifest into the next.
#[derive(Serialize, Deserialize)]
pub(in crate::tables) struct Delta {
    through: u64,
    files: MapDelta<u64, FileSummary>,
    trees: MapDelta<TreeId, TreeDelta>,
    pins: MapDelta<PinId, MapDelta<TreeId, TreeDelta>>,
}

#[derive(Serialize, Deserialize)]
struct TreeDelta {
    /// The new tree without its tables.
    shape: Tree,
    /// The tables of each of its runs. Together, the steps pass once over the tables of the old tree.
    runs: Vec<Vec<Step>>,
}

#[derive(Serialize, Deserialize)]
enum Step {
    /// Drops `skipped` old tables, and keeps the next `count`.
    Keep {
        skipped: usize,
        count: usize,
    },
    Add(Table),
}

impl Delta {
    pub(in crate::tables) fn between(old: &Manifest, new: &Manifest) -> Self {
        let no_pins = BTreeMap::new();
        let (old_pins, new_pins) =
            if Arc::ptr_eq(&old.pins, &new.pins) { (&no_pins, &no_pins) } else { (old.pins(), new.pins()) };
        Self {
            through: new.through,
            files: map_delta(&old.files, &new.files, |old, new| old.is_none().then(|| new.clone())),
            trees: trees_delta(&old.trees, &new.trees),
            pins: map_delta(old_pins, new_pins, |old, new| {
                let delta = trees_delta(old.unwrap_or(&Trees::new()), new);
                (old.is_none() || !delta.is_empty()).then_some(delta)
            }),
        }
    }

    /// Returns `None` if the delta does not fit the manifest, which is then incomplete.
    pub(super) fn apply(self, manifest: &mut Manifest) -> Option<()> {
        let Manifest { through, files, trees, pins, pinned_files } = manifest;
        *pinned_files = Arc::default();
        *through = self.through;
        apply_to_map(files, self.files, |_, summary| Some(summary))?;

        let change_tree = |old: Option<Arc<Tree>>, delta: TreeDelta| {
            delta.apply(old.map(Arc::unwrap_or_clone).unwrap_or_default(), files).map(Arc::new)
        };
        apply_to_map(trees, self.trees, change_tree)?;
        apply_to_map(Arc::make_mut(pins), self.pins, |old, delta| {
            let mut trees = old.unwrap_or_default();
            apply_to_map(&mut trees, delta, change_tree)?;
            Some(trees)
        })
    }
}

impl TreeDelta {
    fn between(old: &Tree, new: &Tree) -> Self {
        let old = Vec::from_iter(old.tables());
        let mut rest = &old[..];
        let mut shape = new.clone();

        let mut runs = Vec::new();
        for tables in shape.tables_by_run() {
            let mut steps = Vec::new();
            for table in std::mem::take(tables) {
                // Edits keep the order of the tables, so this search is long only for the few new ones.
                let Some(skipped) = rest.iter().position(|old| **old == table) else {
                    steps.push(Step::Add(table));
                    continue;
                };
                rest = &rest[skipped + 1..];
                match steps.last_mut() {
                    Some(Step::Keep { count, .. }) if skipped == 0 => *count += 1,
                    _ => steps.push(Step::Keep { skipped, count: 1 }),
                }
            }
            runs.push(steps);
        }
        Self { shape, runs }
    }

    /// Builds the new tree, and registers each added table as a user of its file.
    fn apply(self, mut old: Tree, files: &BTreeMap<u64, FileSummary>) -> Option<Tree> {
        let mut old = Vec::from_iter(old.tables_by_run().flat_map(std::mem::take)).into_iter();
        let mut tree = self.shape;
        for (tables, steps) in tree.tables_by_run().zip(self.runs) {
            for step in steps {
                match step {
                    Step::Keep { skipped, count } if skipped.saturating_add(count) > old.len() => return None,
                    Step::Keep { skipped, count } => tables.extend(old.by_ref().skip(skipped).take(count)),
                    Step::Add(mut table) => {
                        table.users = files.get(&table.file)?.users.clone();
                        tables.push(table);
                    }
                }
            }
        }
        tree.is_valid().then_some(tree)
    }
}

fn trees_delta(old: &Trees, new: &Trees) -> MapDelta<TreeId, TreeDelta> {
    map_delta(old, new, |old, new| match old {
        Some(old) if Arc::ptr_eq(old, new) => None,
        Some(old) => Some(TreeDelta::between(old, new)),
        None => Some(TreeDelta::between(&Tree::default(), new)),
    })
}

/// Compares two maps in one pass. `compare` returns `None` for an unchanged value.
fn map_delta<K: Ord + Clone, V, D>(
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
    compare: impl Fn(Option<&V>, &V) -> Option<D>,
) -> MapDelta<K, D> {
    let mut delta = Vec::new();
    let mut old = old.iter().peekable();
    for (key, value) in new {
        while let Some((removed, _)) = old.next_if(|(old_key, _)| *old_key < key) {
            delta.push((removed.clone(), None));
        }
        let old_value = old.next_if(|(old_key, _)| *old_key == key).map(|(_, value)| value);
        if let Some(change) = compare(old_value, value) {
            delta.push((key.clone(), Some(change)));
        }
    }
    delta.extend(old.map(|(removed, _)| (removed.clone(), None)));
    delta
}

fn apply_to_map<K: Ord, V, D>(
    map: &mut BTreeMap<K, V>,
    delta: MapDelta<K, D>,
    apply: impl Fn(Option<V>, D) -> Option<V>,
) -> Option<()> {
    for (key, change) in delta {
        let old = map.remove(&key);
        if let Some(change) = change {
            map.insert(key, apply(old, change)?);
        }
    }
    Some(())
}
