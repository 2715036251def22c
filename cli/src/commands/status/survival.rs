//! The lines of `fulcrum status` that say which zones may fail. The router computes and words the statements.

use crate::render::{Paint, visible};
use fulcrum_client::ClusterStatus;
use std::collections::BTreeMap;

/// Returns one line for each statement, with at most `names_max` of its keyspaces. The weakest come first.
pub(super) fn render(status: &ClusterStatus, paint: Paint, names_max: usize) -> String {
    let mut keyspaces: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (name, survival) in &status.survival {
        let warning = survival.warning.as_ref();
        let key = (warning.is_none(), survival.fatal_zones.is_empty(), &survival.summary, warning);
        keyspaces.entry(key).or_default().push(name);
    }

    let mut text = String::new();
    for ((_, _, summary, warning), names) in keyspaces {
        let (named, others) = names.split_at(names.len().min(names_max));
        let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        let warning = warning.map(|warning| paint.yellow(&format!(" ({warning})"))).unwrap_or_default();
        text += &format!("{}{more}: {}{warning}\n", named.join(", "), visible(summary.as_bytes()));
    }
    if text.is_empty() { text } else { format!("\n{text}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::v1::status_response::Survival;

    #[test]
    fn keyspaces_share_the_line_of_their_statement_and_a_warning_comes_first() {
        let mut status = ClusterStatus::default();
        assert_eq!(render(&status, Paint::plain(), 2), "");
        for (name, warning) in [("a", None), ("b", None), ("c", None), ("d", Some("why".to_owned()))] {
            status.survival.insert(name.into(), Survival { summary: "text".into(), warning, ..Survival::default() });
        }
        assert_eq!(render(&status, Paint::plain(), 2), "\nd: text (why)\na, b and 1 more: text\n");
    }
}
