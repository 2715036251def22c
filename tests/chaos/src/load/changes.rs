//! Splits groups or alters the keyspaces of a run, one change after another, while the faults are present.

use fulcrum_client::{Admin, KeyspaceInfo, KeyspaceSpec, Mode};
use fulcrum_lab::checked_load::LoadContext;
use fulcrum_lab::checked_load::judge::Check;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Backups get this time to request read leases, so that the next change meets them.
const READ_LEASES_WITHIN: Duration = Duration::from_secs(2);
/// Time limit for the last changes, after the load.
const END_WITHIN: Duration = Duration::from_secs(60);
/// The splits that each keyspace needs in a run. The first one can end before the first fault.
const SPLITS_MIN: usize = 2;

/// A change that a scenario repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Splits one more group of every keyspace.
    Split,
    /// Changes the keyspaces with transactions from `sync` to `raft`, `paxos` and back to `sync`.
    Alter,
}

/// Repeats the change until the load ends, and then waits for the last one. Every change must end, and at least one
/// must have begun.
pub async fn repeat(
    context: Arc<LoadContext>,
    admin: Admin,
    names: Vec<String>,
    change: Change,
    has_zones: bool,
) -> Vec<Check> {
    let mut check = Check::new("every split and alter ends", 0, "changes");
    let mut counts = GroupCounts::default();
    while !context.is_over() {
        if has_zones {
            tokio::time::sleep(READ_LEASES_WITHIN).await;
        }
        for keyspace in ours(&admin, &names).await.iter().flatten() {
            if context.is_over() {
                break;
            }
            counts.note(&keyspace.name, keyspace.groups.len());
            // A fault can make the request fail. The next round repeats it.
            check.judged += usize::from(!is_changing(keyspace) && begin(&admin, keyspace, change).await);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    check.undecided = usize::from(check.judged == 0);
    await_end(&admin, &names, &mut check).await;

    match change {
        Change::Split => vec![check, counts.check_splits(&names)],
        Change::Alter => vec![check],
    }
}

/// The first and the last number of groups that each keyspace had under load.
#[derive(Default)]
struct GroupCounts(BTreeMap<String, (usize, usize)>);

impl GroupCounts {
    fn note(&mut self, keyspace: &str, groups: usize) {
        let (_, last) = self.0.entry(keyspace.to_owned()).or_insert((groups, groups));
        *last = groups;
    }

    /// A run proves nothing about a keyspace with too few splits.
    fn check_splits(&self, names: &[String]) -> Check {
        let mut check = Check::new("every keyspace splits repeatedly under load", 0, "splits");
        for name in names {
            let splits = self.0.get(name).map_or(0, |(first, last)| last.saturating_sub(*first));
            check.judged += splits;
            if splits < SPLITS_MIN {
                check.undecided += 1;
                check.shown.push(format!("{name} had {splits} of at least {SPLITS_MIN} splits"));
            }
        }
        check
    }
}

async fn await_end(admin: &Admin, names: &[String], check: &mut Check) {
    let mut changing: BTreeSet<String> = names.iter().cloned().collect();
    let ended = async {
        while !changing.is_empty() {
            tokio::time::sleep(LOOK_EVERY).await;
            if let Some(keyspaces) = ours(admin, names).await {
                changing = keyspaces.into_iter().filter(is_changing).map(|one| one.name).collect();
            }
        }
    };
    if tokio::time::timeout(END_WITHIN, ended).await.is_err() {
        check.note(Err(format!("{changing:?} still change {END_WITHIN:?} after the load")));
    }
}

async fn ours(admin: &Admin, names: &[String]) -> Option<Vec<KeyspaceInfo>> {
    let mut keyspaces = admin.list_keyspaces().await.ok()?;
    keyspaces.retain(|keyspace| names.contains(&keyspace.name));
    Some(keyspaces)
}

fn is_changing(keyspace: &KeyspaceInfo) -> bool {
    keyspace.target_groups.is_some() || keyspace.becoming.is_some()
}

/// Returns whether the cluster has accepted the change.
async fn begin(admin: &Admin, keyspace: &KeyspaceInfo, change: Change) -> bool {
    let next = match (change, keyspace.options.mode) {
        (Change::Split, _) => {
            let groups = keyspace.groups.len() as u32 + 1;
            return admin.scale_keyspace(&keyspace.name, groups).await.is_ok();
        }
        (Change::Alter, Mode::Sync) => Mode::Raft,
        (Change::Alter, Mode::Raft) => Mode::Paxos,
        (Change::Alter, Mode::Paxos) => Mode::Sync,
        (Change::Alter, Mode::Async | Mode::Leaderless) => return false,
    };
    let spec = KeyspaceSpec { mode: Some(next.name().to_owned()), ..KeyspaceSpec::default() };
    admin.alter_keyspace(&keyspace.name, spec).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_fails_until_every_keyspace_has_split_twice() {
        let names = ["a", "b"].map(str::to_owned);
        let mut counts = GroupCounts::default();
        for (name, groups) in [("a", 3), ("a", 9), ("b", 4), ("b", 5), ("b", 6)] {
            assert!(!counts.check_splits(&names).holds());
            counts.note(name, groups);
        }
        assert!(counts.check_splits(&names).holds());
    }
}
