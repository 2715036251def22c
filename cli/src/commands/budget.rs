//! `fulcrum failover budget`: shows the timers that determine how long a failover takes.

use crate::context::{CommandResult, Context, note, print};
use crate::exit::{Exit, OrFail};
use crate::render::{Paint, Table, span};
use fulcrum_api::wire::types::millis;
use fulcrum_client::{ClusterStatus, KeyspaceInfo};
use fulcrum_cluster::failover_budget::{FailoverPauses, Wait, failover_budget};
use serde_json::{Value, json};
use std::time::Duration;

/// Shows the failover budget (the timers that determine how long a failover takes) of one keyspace or of all keyspaces.
pub async fn run(context: &Context, keyspace: Option<&str>) -> CommandResult {
    let admin = context.admin().await?;
    let keyspaces = match keyspace {
        Some(name) => admin.show_keyspace(name).await.map(|one| vec![one]),
        None => admin.list_keyspaces().await,
    };
    let what = "cannot read the failover budget";
    let keyspaces = keyspaces.or_fail(what)?;
    let pauses = pauses_of(&admin.status(keyspace).await.or_fail(what)?);
    if context.json() {
        let budgets = keyspaces.iter().map(|one| as_json(one, pauses));
        context.print_json(&Value::Array(budgets.collect()))?;
        return Ok(Exit::Ok);
    }
    if keyspaces.is_empty() {
        print(super::keyspace::NO_KEYSPACES)?;
        return Ok(Exit::Ok);
    }
    let texts: Vec<String> = keyspaces.iter().map(|one| render(one, context.paint)).collect();
    print(texts.join("\n"))?;
    if keyspaces.iter().any(has_pauses) {
        print(format!("\n{}\n", between(pauses)))?;
    }
    note(
        "these times exclude network round trips, fsyncs and compare-and-swaps. The metric \
         fulcrum_shard_node_failover_phase_seconds measures actual failovers. A node detects a stalled disk when \
         an fsync takes longer than times.sync_overdue",
    );
    Ok(Exit::Ok)
}

/// Returns the failover backoff that the nodes report, or `None` if no node reports one. If their settings differ,
/// returns the longest values.
fn pauses_of(status: &ClusterStatus) -> Option<FailoverPauses> {
    let reported = status.nodes.iter().filter_map(|node| node.failover_pauses);
    reported.map(FailoverPauses::from).reduce(FailoverPauses::or_longer)
}

/// Whether groups of the keyspace back off between consecutive failovers. Only `sync` and `async` groups do.
fn has_pauses(keyspace: &KeyspaceInfo) -> bool {
    keyspace.options.mode.is_ordered() && !keyspace.options.mode.is_voting()
}

/// Describes the backoff between consecutive failovers of a group.
fn between(pauses: Option<FailoverPauses>) -> String {
    match pauses {
        None => "no node reported its failover pauses (times.failover_pause)".to_owned(),
        Some(pauses) if pauses.first.is_zero() => {
            "a sync or async group can fail over again immediately (times.failover_pause is 0)".to_owned()
        }
        Some(pauses) => format!(
            "a sync or async group waits at least {} between failovers (times.failover_pause); this pause doubles \
             with each failover in quick succession, up to {} (times.failover_pause_max).\n\
             There is no pause if the primary's process was killed, or if its node has no lease",
            span(pauses.first),
            span(pauses.longest)
        ),
    }
}

fn total(waits: &[Wait], of: fn(&Wait) -> Duration) -> Duration {
    waits.iter().map(of).sum()
}

/// The waits of a failover. A leaderless keyspace has none.
fn waits_of(keyspace: &KeyspaceInfo) -> Vec<Wait> {
    if keyspace.options.mode.is_ordered() { failover_budget(&keyspace.options) } else { Vec::new() }
}

fn render(keyspace: &KeyspaceInfo, paint: Paint) -> String {
    let waits = waits_of(keyspace);
    if waits.is_empty() {
        return format!("{}, leaderless\nno failovers: every replica accepts writes\n", keyspace.name);
    }
    let mut table = Table::new(&["phase", "wait", "set by"]).right(&["least", "most"]);
    for wait in &waits {
        table.row([
            wait.phase.name().to_owned(),
            wait.what.to_owned(),
            wait.setting.unwrap_or("fixed").to_owned(),
            span(wait.least),
            span(wait.most),
        ]);
    }
    let (least, most) = (total(&waits, |wait| wait.least), total(&waits, |wait| wait.most));
    table.row([
        "all".to_owned(),
        "from the crash of the primary until the group accepts writes".to_owned(),
        String::new(),
        span(least),
        span(most),
    ]);
    format!("{}, {}\n{}", keyspace.name, keyspace.options.mode, table.render(paint))
}

fn as_json(keyspace: &KeyspaceInfo, pauses: Option<FailoverPauses>) -> Value {
    let waits = waits_of(keyspace);
    let between = pauses.filter(|_| has_pauses(keyspace)).map(|pauses| {
        json!({
            "setting": "times.failover_pause",
            "first_ms": millis(pauses.first),
            "longest_ms": millis(pauses.longest),
        })
    });
    json!({
        "keyspace": keyspace.name,
        "mode": keyspace.options.mode.name(),
        "waits": waits.iter().map(|wait| json!({
            "phase": wait.phase.name(),
            "what": wait.what,
            "setting": wait.setting,
            "least_ms": millis(wait.least),
            "most_ms": millis(wait.most),
        })).collect::<Vec<_>>(),
        "least_ms": millis(total(&waits, |wait| wait.least)),
        "most_ms": millis(total(&waits, |wait| wait.most)),
        "between_failovers": between,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::KeyspaceOptions;
    use fulcrum_types::{KeyspaceId, Mode};

    const PAUSES: FailoverPauses = FailoverPauses { first: Duration::from_secs(2), longest: Duration::from_secs(30) };

    #[test]
    fn the_pause_between_failovers_is_shown_separately() {
        let shown = between(Some(PAUSES));
        for word in ["2.00 s", "30.00 s", "no lease", "times.failover_pause_max"] {
            assert!(shown.contains(word), "'{word}' is not in: {shown}");
        }
        let off = FailoverPauses { first: Duration::ZERO, longest: Duration::ZERO };
        assert!(between(Some(off)).contains("immediately"));
        assert!(between(None).contains("no node reported"));
        let other = FailoverPauses { longest: Duration::from_secs(60), ..off };
        let both = PAUSES.or_longer(other);
        assert_eq!((both.first, both.longest), (PAUSES.first, other.longest));
    }

    #[test]
    fn the_total_is_the_sum_of_the_rows() {
        let keyspace = KeyspaceInfo {
            id: KeyspaceId(1),
            name: "orders".to_owned(),
            options: KeyspaceOptions::of(Mode::Sync, 3),
            groups: Vec::new(),
            dropping: false,
            becoming: None,
            scaling: None,
            retired: Vec::new(),
        };
        let json = as_json(&keyspace, Some(PAUSES));
        let sum = |what: &str| {
            let waits = json["waits"].as_array().unwrap();
            waits.iter().map(|wait| wait[what].as_u64().unwrap()).sum::<u64>()
        };
        assert_eq!(json["least_ms"], sum("least_ms"));
        assert_eq!(json["most_ms"], sum("most_ms"), "pauses are not included");
        let between = &json["between_failovers"];
        assert_eq!((&between["first_ms"], &between["longest_ms"]), (&2_000.into(), &30_000.into()));
        assert_eq!(as_json(&keyspace, None)["between_failovers"], Value::Null);
        let shown = render(&keyspace, Paint::plain());
        for word in ["orders, sync", "detect", "fence", "catch up", "grace", "225 ms", "125 ms"] {
            assert!(shown.contains(word), "'{word}' is not in:\n{shown}");
        }
    }
}
