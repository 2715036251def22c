//! Scales or alters the keyspaces of a run, one change after another, while the faults are present.

use crate::judge::note;
use fulcrum_client::{Admin, KeyspaceInfo, KeyspaceSpec, Mode};
use fulcrum_lab::recorded::LoadContext;
use fulcrum_lab::recorded::judge::Check;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Time limit for the last changes, after the load.
const END_WITHIN: Duration = Duration::from_secs(60);

/// A change that a scenario repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Scales every keyspace to 5 groups and to 2 groups in turn.
    Scale,
    /// Changes the keyspaces with transactions from `sync` to `raft`, `paxos` and back to `sync`.
    Alter,
}

/// Repeats the change until the load ends, and then waits for the last one. Every change must end, and at least one
/// must have begun.
pub async fn repeat(context: Arc<LoadContext>, admin: Admin, names: Vec<String>, change: Change) -> Check {
    let mut check = Check::new("every scale and alter ends", 0, "changes");
    while !context.is_over() {
        for keyspace in ours(&admin, &names).await.iter().flatten() {
            // A fault can make the request fail. The next round repeats it.
            check.judged += usize::from(!is_changing(keyspace) && begin(&admin, keyspace, change).await);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    check.undecided = usize::from(check.judged == 0);
    let mut changing: BTreeSet<String> = names.iter().cloned().collect();
    let ended = async {
        while !changing.is_empty() {
            tokio::time::sleep(LOOK_EVERY).await;
            if let Some(keyspaces) = ours(&admin, &names).await {
                changing = keyspaces.into_iter().filter(is_changing).map(|one| one.name).collect();
            }
        }
    };
    if tokio::time::timeout(END_WITHIN, ended).await.is_err() {
        let moves = admin.list_moves(None).await;
        note(&mut check, Err(format!("{changing:?} still change {END_WITHIN:?} after the load: {moves:?}")));
    }
    check
}

async fn ours(admin: &Admin, names: &[String]) -> Option<Vec<KeyspaceInfo>> {
    let mut keyspaces = admin.list_keyspaces().await.ok()?;
    keyspaces.retain(|keyspace| names.contains(&keyspace.name));
    Some(keyspaces)
}

fn is_changing(keyspace: &KeyspaceInfo) -> bool {
    keyspace.scaling.is_some() || keyspace.becoming.is_some()
}

/// Returns whether the cluster has accepted the change.
async fn begin(admin: &Admin, keyspace: &KeyspaceInfo, change: Change) -> bool {
    let next = match (change, keyspace.options.mode) {
        (Change::Scale, _) => {
            let groups = if keyspace.groups.len() < 5 { 5 } else { 2 };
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
