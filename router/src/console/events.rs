//! The server-sent events of one page.
//!
//! A page first receives `state` with all fields. For each further poll it receives `change` with the fields that
//! differ. In a `change`, `nodes` and `groups` contain only the changed elements. A page that skipped a poll receives a
//! new `state`, so no queue grows for a slow reader. `failover` and `certificate` announce new elements of these lists.

use crate::console::poll::Snapshots;
use crate::console::problems;
use crate::console::view::View;
use bytes::Bytes;
use fulcrum_server::auth::Caller;
use futures::Stream;
use serde::Serialize;
use std::collections::BTreeMap;

const FAILOVERS_SHOWN: usize = 20;
const CERTIFICATES_SHOWN: usize = 50;
const IN_DOUBT_SHOWN: usize = 50;

/// Returns the events for a caller. The stream ends when the caller's token becomes invalid or its rights change.
pub(crate) fn stream(mut snapshots: Snapshots, caller: Caller) -> impl Stream<Item = Bytes> + Send {
    snapshots.mark_changed();
    futures::stream::unfold((snapshots, caller, None), |(mut snapshots, caller, sent)| async move {
        let snapshot = loop {
            tokio::select! {
                biased;
                () = caller.ended() => return None,
                changed = snapshots.changed() => changed.ok()?,
            }
            if let Some(snapshot) = snapshots.borrow_and_update().clone() {
                break snapshot;
            }
        };
        let state = PageState::of(&View::of(&snapshot, |keyspace| caller.sees(keyspace)));
        let events = state.events_after(sent.as_ref());
        Some((Bytes::from(events), (snapshots, caller, Some(state))))
    })
}

/// The state of a page after one poll, as pieces of JSON that can be compared.
struct PageState {
    number: u64,
    /// The fields that every event has.
    always: [(&'static str, String); 2],
    /// The fields that a `change` replaces.
    replaced: [(&'static str, String); 9],
    /// The fields whose elements a `change` replaces by id.
    merged: [(&'static str, BTreeMap<u64, String>); 2],
    /// The elements that have their own event, by event name, group and epoch.
    announced: BTreeMap<(&'static str, u64, u64), String>,
}

impl PageState {
    fn of(view: &View<'_>) -> Self {
        let snapshot = view.snapshot;
        let problems = problems::find(view);
        let failovers = first(&view.failovers, FAILOVERS_SHOWN);
        let certificates = first(&view.certificates, CERTIFICATES_SHOWN);
        let mut announced = BTreeMap::new();
        announced.extend(failovers.iter().map(|one| (("failover", one.group, one.epoch), json(one))));
        announced.extend(certificates.iter().map(|one| (("certificate", one.group, one.new_epoch), json(one))));
        Self {
            number: snapshot.number,
            always: [("time_ms", json(&snapshot.time_ms)), ("sample", json(&view.sample()))],
            replaced: [
                ("cluster", json(&snapshot.cluster)),
                ("headline", json(&problems::headline(view, &problems))),
                ("problems", json(&problems)),
                ("keyspaces", json(&view.keyspaces)),
                ("costs", json(&view.costs)),
                ("failovers", json(failovers)),
                ("certificates", json(certificates)),
                ("in_doubt", json(first(&view.in_doubt, IN_DOUBT_SHOWN))),
                ("lab", json(&snapshot.lab)),
            ],
            merged: [
                ("nodes", snapshot.nodes.iter().map(|one| (one.id, json(one))).collect()),
                ("groups", view.groups.iter().map(|one| (one.id, json(one))).collect()),
            ],
            announced,
        }
    }

    /// The events that bring a page from the state `sent` to this one.
    fn events_after(&self, sent: Option<&Self>) -> String {
        let base = sent.filter(|sent| self.can_change_from(sent));
        let mut fields: Vec<String> = self.always.iter().map(|(name, value)| field(name, value)).collect();
        for (i, (name, value)) in self.replaced.iter().enumerate() {
            if base.is_none_or(|base| base.replaced[i].1 != *value) {
                fields.push(field(name, value));
            }
        }
        for (i, (name, elements)) in self.merged.iter().enumerate() {
            let is_new =
                |(id, value): &(&u64, &String)| base.is_none_or(|base| base.merged[i].1.get(id) != Some(value));
            let new: Vec<&str> = elements.iter().filter(is_new).map(|(_, value)| value.as_str()).collect();
            if base.is_none() || !new.is_empty() {
                fields.push(field(name, &format!("[{}]", new.join(","))));
            }
        }
        let name = if base.is_some() { "change" } else { "state" };
        let mut events = event(name, &format!("{{{}}}", fields.join(",")));
        for (key @ (name, ..), value) in &self.announced {
            if sent.is_some_and(|sent| !sent.announced.contains_key(key)) {
                events.push_str(&event(name, value));
            }
        }
        events
    }

    /// Whether `sent` is the previous poll and has the same nodes and groups.
    fn can_change_from(&self, sent: &Self) -> bool {
        let mut lists = self.merged.iter().zip(&sent.merged);
        self.number == sent.number + 1 && lists.all(|((_, new), (_, old))| new.keys().eq(old.keys()))
    }
}

fn first<T>(all: &[T], most: usize) -> &[T] {
    &all[..all.len().min(most)]
}

/// Encodes a value on one line. The encoding cannot fail, because all maps of the model have text keys.
fn json(value: &(impl Serialize + ?Sized)) -> String {
    serde_json::to_string(value).unwrap_or_else(|_| "null".to_owned())
}

fn field(name: &str, value: &str) -> String {
    format!("\"{name}\":{value}")
}

fn event(name: &str, data: &str) -> String {
    format!("event: {name}\ndata: {data}\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::console::model::{InDoubt, Snapshot};
    use crate::console::testing::{Recording, certificate, failover};
    use serde_json::{Value, json};

    fn page(snapshot: &Snapshot, number: u64) -> PageState {
        PageState { number, ..PageState::of(&View::of(snapshot, |_| true)) }
    }

    fn parse(events: &str) -> Vec<(&str, Value)> {
        let events = events.split_terminator("\n\n");
        let parts = events.map(|event| event.strip_prefix("event: ").unwrap().split_once("\ndata: ").unwrap());
        parts.map(|(name, data)| (name, data.parse().unwrap())).collect()
    }

    fn after_a_loss() -> Snapshot {
        let mut recording = Recording::healthy();
        recording.history.note_failovers(&[failover(2, 500)], Recording::NOW_MS);
        recording.history.note_certificates(&[certificate(Some(7))]);
        recording.snapshot()
    }

    #[test]
    fn a_change_has_only_the_fields_and_elements_that_differ() {
        let mut recording = Recording::healthy();
        let before = page(&recording.snapshot(), 1);
        let events = before.events_after(None);
        let (name, state) = parse(&events).remove(0);
        assert_eq!((name, state.as_object().unwrap().len()), ("state", 13));
        assert_eq!(state["headline"]["text"], "All 2 groups accept writes");

        recording.status.groups[1].replicas[2].lag_entries = 4;
        let events = page(&recording.snapshot(), 2).events_after(Some(&before));
        let (name, change) = parse(&events).remove(0);
        let fields: Vec<&String> = change.as_object().unwrap().keys().collect();
        assert_eq!((name, json!(fields)), ("change", json!(["groups", "sample", "time_ms"])));
        assert_eq!(change["groups"].as_array().unwrap().len(), 1);
        assert_eq!(change["groups"][0]["replicas"][2]["lag_entries"], 4);
    }

    #[test]
    fn a_page_gets_a_new_state_after_a_skipped_poll_or_a_removed_group() {
        let mut recording = Recording::healthy();
        let before = page(&recording.snapshot(), 1);
        let skipped = page(&recording.snapshot(), 3).events_after(Some(&before));
        assert_eq!(parse(&skipped)[0].0, "state");
        recording.status.groups.pop();
        let removed = page(&recording.snapshot(), 2).events_after(Some(&before));
        assert_eq!(parse(&removed)[0].0, "state");
    }

    #[test]
    fn a_failover_and_its_certificate_are_announced_once() {
        let names = |events: String| json!(parse(&events).iter().map(|(name, _)| *name).collect::<Vec<_>>());
        let (before, after) = (page(&Recording::healthy().snapshot(), 1), page(&after_a_loss(), 2));
        let announced = json!(["change", "certificate", "failover"]);
        assert_eq!(names(after.events_after(Some(&before))), announced);
        assert_eq!(names(page(&after_a_loss(), 3).events_after(Some(&after))), json!(["change"]));
    }

    #[test]
    fn the_events_do_not_mention_a_keyspace_that_the_token_may_not_read() {
        let mut snapshot = after_a_loss();
        let in_doubt = |group, keyspace: &str| InDoubt {
            id: "t".to_owned(),
            group,
            keyspace: keyspace.to_owned(),
            home: Some(2),
            participants: vec![1, 2],
            age_ms: 20_000,
            locked_keys: 1,
        };
        snapshot.in_doubt = vec![in_doubt(1, "orders"), in_doubt(2, "feed")];
        let mut dropped = snapshot.certificates[0].clone();
        dropped.status.keyspace.clear();
        snapshot.certificates.push(dropped);
        let events = |sees: fn(&str) -> bool| PageState::of(&View::of(&snapshot, sees)).events_after(None);
        assert!(events(|_| true).contains("feed") && events(|_| true).contains("g2"));

        let filtered = events(|keyspace| keyspace == "orders");
        assert!(!filtered.contains("feed") && !filtered.contains("g2"), "{filtered}");
        let (_, state) = parse(&filtered).remove(0);
        assert_eq!((&state["certificates"], &state["failovers"]), (&json!([]), &json!([])));
        let transaction = &state["in_doubt"][0];
        assert_eq!((&transaction["home"], &transaction["participants"]), (&Value::Null, &json!([1])));
        assert_eq!(state["headline"]["groups"], 1);
    }
}
