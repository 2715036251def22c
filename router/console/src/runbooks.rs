//! The runbooks of `docs/runbooks`, embedded so that the links of problems work without a network.

macro_rules! runbooks {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../../docs/runbooks/", $name, ".md")))),*]
    };
}

const RUNBOOKS: &[(&str, &str)] = runbooks![
    "acknowledged-writes-lost",
    "backup-too-old",
    "calls-rejected",
    "certificate-expires",
    "clock-off",
    "concurrent-writes-dropped",
    "connections-full",
    "connections-refused",
    "data-damaged",
    "disk-almost-full",
    "fsync-slow",
    "garbage-collection-blocked",
    "group-without-primary",
    "hot-slot",
    "in-sync-below-minimum",
    "invalid-aborts",
    "latency-budget-burns",
    "majority-lost",
    "members-lost-data",
    "metadata-fills-up",
    "metadata-rolled-back",
    "metadata-unreachable",
    "nodes-unbalanced",
    "plain-text-accepted",
    "process-down",
    "quota-almost-full",
    "receipt-violated",
    "repair-backlog",
    "replication-lag",
    "replicas-share-zone",
    "request-errors",
    "restorable-moment-too-old",
    "scrub-differences",
    "siblings-pile-up",
    "split-stuck",
    "tokens-unreadable",
    "transaction-in-doubt",
    "under-replicated",
    "watch-falls-behind",
    "write-quorum-lost",
    "zone-shortage",
];

/// Returns the text of a runbook. The name may end with `.md`, as in the links between runbooks.
pub(crate) fn find(name: &str) -> Option<&'static str> {
    let name = name.strip_suffix(".md").unwrap_or(name);
    RUNBOOKS.iter().find(|(known, _)| *known == name).map(|(_, text)| *text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runbook_of_every_alert_is_embedded() {
        let alerts = include_str!("../../../deploy/helm/fulcrum/files/rules/alerts.yml");
        let names = alerts.lines().filter_map(|line| line.split_once("docs/runbooks\" }}/"));
        let names: Vec<&str> = names.map(|(_, name)| name.trim_end_matches('\'')).collect();
        assert!(!names.is_empty());
        for name in names {
            assert!(find(name).is_some(), "add {name} to RUNBOOKS");
        }
    }
}
