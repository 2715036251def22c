//! The section of `fulcrum status` on keyspaces with a quota.

use crate::render::{Paint, Table, bytes};
use fulcrum_client::ClusterStatus;

/// The share from which the alert FulcrumQuotaAlmostFull fires.
const WARNING_SHARE: f64 = 0.8;

/// Returns one row for each quota, the fullest first.
pub(super) fn table(status: &ClusterStatus, paint: Paint) -> Table {
    let mut quotas = Vec::new();
    for (name, &max_bytes) in &status.quotas {
        let groups = status.groups.iter().filter(|group| group.keyspace == *name);
        let data_bytes: u64 = groups.map(|group| group.data().bytes).sum();
        // The nodes reject writes by their own figure, and the verdict uses it too.
        let used_bytes = status.quota_used_bytes.get(name).copied().unwrap_or(data_bytes);
        quotas.push((used_bytes as f64 / max_bytes as f64, name, data_bytes, max_bytes));
    }
    quotas.sort_by(|a, b| b.0.total_cmp(&a.0));

    let mut table = Table::new(&["quota of"]).right(&["data", "max_bytes", "share"]).whole("state");
    for (share, name, data_bytes, max_bytes) in quotas {
        let state = match share {
            ..WARNING_SHARE => paint.green("ok"),
            ..=1.0 => paint.yellow("almost full"),
            _ => paint.red("rejects new data"),
        };
        table.row([name.clone(), bytes(data_bytes), bytes(max_bytes), format!("{:.0} %", 100.0 * share), state]);
    }
    table
}
