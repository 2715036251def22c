//! The server-sent events of one page.
//!
//! A page first receives `state` with all fields. For each further poll it receives `change` with the fields that
//! differ. In a `change`, `nodes` and `groups` contain only the changed elements. A page that skipped a poll receives a
//! new `state`, so no queue grows for a slow reader. `failover` and `certificate` announce new elements of these lists.

use crate::model::Snapshot;
use crate::poll::Snapshots;
use crate::problems;
use crate::view::View;
use fulcrum_server::auth::Caller;
use futures::{Stream, StreamExt};
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The page gets at most so many certificates and transactions of each keyspace. With one limit for all keyspaces, the
/// page's filter could find none.
const SHOWN_PER_KEYSPACE: usize = 50;

/// One server-sent event.
#[derive(Debug)]
pub(crate) struct PageEvent {
    pub(crate) name: &'static str,
    pub(crate) json: String,
}

/// Returns the events for a caller. The stream ends when the caller's token becomes invalid or its rights change.
pub(crate) fn stream(mut snapshots: Snapshots, caller: Caller) -> impl Stream<Item = PageEvent> + Send {
    snapshots.mark_changed();
    let page = Page { snapshots, caller, sent: None };
    let polls = futures::stream::unfold(page, |mut page| async move {
        let events = page.next_events().await?;
        Some((events, page))
    });
    polls.flat_map(futures::stream::iter)
}

/// An open page.
struct Page {
    snapshots: Snapshots,
    caller: Caller,
    /// What the events so far add up to.
    sent: Option<PageState>,
}

impl Page {
    /// Waits for the next poll, and returns its events. `None` ends the stream.
    async fn next_events(&mut self) -> Option<Vec<PageEvent>> {
        let snapshot = self.next_snapshot().await?;
        let state = PageState::of(&View::of(&snapshot, |keyspace| self.caller.can_read(keyspace)));
        let events = state.events_after(self.sent.as_ref());
        self.sent = Some(state);
        Some(events)
    }

    /// Waits for the next snapshot. Returns `None` if the caller's token has ended, or the poller has stopped.
    async fn next_snapshot(&mut self) -> Option<Arc<Snapshot>> {
        loop {
            tokio::select! {
                biased;
                () = self.caller.ended() => return None,
                changed = self.snapshots.changed() => changed.ok()?,
            }
            if let Some(snapshot) = self.snapshots.borrow_and_update().clone() {
                return Some(snapshot);
            }
        }
    }
}

/// Identifies a failover or a certificate.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Announcement {
    event: &'static str,
    group: u64,
    epoch: u64,
}

/// The state of a page after one poll, as pieces of JSON that can be compared.
struct PageState {
    /// The number of the poll.
    number: u64,
    /// The fields that every event has.
    always: [(&'static str, String); 2],
    /// The fields that a `change` replaces.
    replaced: [(&'static str, String); 12],
    /// The fields whose elements a `change` replaces by id.
    merged: [(&'static str, BTreeMap<u64, String>); 2],
    /// The elements that have their own event.
    announced: BTreeMap<Announcement, String>,
}

impl PageState {
    /// Encodes what the caller may see of one poll.
    fn of(view: &View<'_>) -> Self {
        let snapshot = view.snapshot;
        let problems = problems::find(view);
        let certificates = first_of_each_keyspace(&view.certificates, |certificate| &certificate.keyspace);
        let in_doubt = first_of_each_keyspace(&view.in_doubt, |transaction| &transaction.keyspace);

        // A group and an epoch identify these elements across polls, so that each is announced once.
        let mut announced = BTreeMap::new();
        for failover in &view.failovers {
            let id = Announcement { event: "failover", group: failover.group, epoch: failover.epoch };
            announced.insert(id, json(failover));
        }
        for certificate in &certificates {
            let id = Announcement { event: "certificate", group: certificate.group, epoch: certificate.new_epoch };
            announced.insert(id, json(certificate));
        }

        // Each field is encoded separately, so that comparing two texts finds a change.
        Self {
            number: snapshot.number,
            always: [("time_ms", json(&snapshot.time_ms)), ("sample", json(&view.sample()))],
            replaced: [
                ("cluster", json(&snapshot.cluster)),
                ("headline", json(&problems::headline(view, &problems))),
                ("problems", json(&problems)),
                ("problems_by_keyspace", json(&problems::by_keyspace(view, &problems))),
                ("keyspaces", json(&view.keyspaces)),
                ("costs", json(&view.costs)),
                ("visibility", json(&view.visibility)),
                ("weak_reads", json(&view.weak_reads)),
                ("failovers", json(&view.failovers)),
                ("certificates", json(&certificates)),
                ("in_doubt", json(&in_doubt)),
                ("lab", json(&snapshot.lab)),
            ],
            merged: [
                ("nodes", snapshot.nodes.iter().map(|node| (node.id, json(node))).collect()),
                ("groups", view.groups.iter().map(|group| (group.id, json(group))).collect()),
            ],
            announced,
        }
    }

    /// The events that bring a page from the state `sent` to this one.
    fn events_after(&self, sent: Option<&Self>) -> Vec<PageEvent> {
        let Some(sent) = sent else { return vec![self.state_event()] };
        let update = if self.can_change_from(sent) { self.change_event(sent) } else { self.state_event() };

        let mut events = vec![update];
        for (id, json) in &self.announced {
            if !sent.announced.contains_key(id) {
                events.push(PageEvent { name: id.event, json: json.clone() });
            }
        }
        events
    }

    /// The event `state`, which has all fields.
    fn state_event(&self) -> PageEvent {
        let mut fields: Vec<String> =
            self.always.iter().chain(&self.replaced).map(|(name, value)| field(name, value)).collect();
        for (name, elements) in &self.merged {
            let elements: Vec<&str> = elements.values().map(String::as_str).collect();
            fields.push(list_field(name, &elements));
        }
        event("state", &fields)
    }

    /// The event `change`, which has only what differs from `sent`.
    fn change_event(&self, sent: &Self) -> PageEvent {
        let mut fields: Vec<String> = self.always.iter().map(|(name, value)| field(name, value)).collect();
        for ((name, value), (_, old_value)) in self.replaced.iter().zip(&sent.replaced) {
            if value != old_value {
                fields.push(field(name, value));
            }
        }

        for ((name, elements), (_, old_elements)) in self.merged.iter().zip(&sent.merged) {
            let changed: Vec<&str> = elements
                .iter()
                .filter(|(id, value)| old_elements.get(id) != Some(value))
                .map(|(_, value)| value.as_str())
                .collect();
            if !changed.is_empty() {
                fields.push(list_field(name, &changed));
            }
        }
        event("change", &fields)
    }

    /// Whether `sent` is the previous poll and has the same nodes and groups.
    fn can_change_from(&self, sent: &Self) -> bool {
        let mut lists = self.merged.iter().zip(&sent.merged);
        self.number == sent.number + 1 && lists.all(|((_, new), (_, old))| new.keys().eq(old.keys()))
    }
}

/// Returns the first [`SHOWN_PER_KEYSPACE`] elements of each keyspace, in their order.
fn first_of_each_keyspace<T>(all: &[T], keyspace_of: fn(&T) -> &String) -> Vec<&T> {
    let mut counts: BTreeMap<&String, usize> = BTreeMap::new();
    let mut shown = Vec::new();
    for element in all {
        let count = counts.entry(keyspace_of(element)).or_default();
        *count += 1;
        if *count <= SHOWN_PER_KEYSPACE {
            shown.push(element);
        }
    }
    shown
}

/// Encodes a value on one line. The encoding cannot fail, because all maps of the model have text keys.
fn json(value: &(impl Serialize + ?Sized)) -> String {
    serde_json::to_string(value).unwrap_or_else(|_| "null".to_owned())
}

/// Formats a member of a JSON object. `value` is already encoded.
fn field(name: &str, value: &str) -> String {
    format!("\"{name}\":{value}")
}

fn list_field(name: &str, elements: &[&str]) -> String {
    field(name, &format!("[{}]", elements.join(",")))
}

fn event(name: &'static str, fields: &[String]) -> PageEvent {
    PageEvent { name, json: format!("{{{}}}", fields.join(",")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{InDoubt, Snapshot};
    use crate::testing::{Recording, certificate, failover};
    use serde_json::{Value, json};

    fn page(snapshot: &Snapshot, number: u64) -> PageState {
        PageState { number, ..PageState::of(&View::of(snapshot, |_| true)) }
    }

    fn parse(events: &[PageEvent]) -> Vec<(&str, Value)> {
        events.iter().map(|event| (event.name, event.json.parse().unwrap())).collect()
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
        assert_eq!((name, state.as_object().unwrap().len()), ("state", 16));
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
        let names = |events: Vec<PageEvent>| json!(parse(&events).iter().map(|(name, _)| *name).collect::<Vec<_>>());
        let (before, after) = (page(&Recording::healthy().snapshot(), 1), page(&after_a_loss(), 2));
        let announced = json!(["change", "certificate", "failover"]);
        assert_eq!(names(after.events_after(Some(&before))), announced);
        assert_eq!(names(page(&after_a_loss(), 3).events_after(Some(&after))), json!(["change"]));
    }

    #[test]
    fn the_certificates_of_one_keyspace_do_not_displace_those_of_another() {
        let mut snapshot = after_a_loss();
        let mut other = snapshot.certificates[0].clone();
        other.status.keyspace = "orders".to_owned();
        snapshot.certificates.splice(..0, vec![other; 60]);
        let (_, state) = parse(&page(&snapshot, 1).events_after(None)).remove(0);
        let shown = state["certificates"].as_array().unwrap();
        assert_eq!((shown.len(), &shown[50]["keyspace"]), (51, &json!("feed")));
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
        let all = format!("{:?}", events(|_| true));
        assert!(all.contains("feed") && all.contains("g2"));

        let filtered = events(|keyspace| keyspace == "orders");
        let text = format!("{filtered:?}");
        assert!(!text.contains("feed") && !text.contains("g2"), "{text}");
        let (_, state) = parse(&filtered).remove(0);
        assert_eq!((&state["certificates"], &state["failovers"]), (&json!([]), &json!([])));
        let transaction = &state["in_doubt"][0];
        assert_eq!((&transaction["home"], &transaction["participants"]), (&Value::Null, &json!([1])));
        assert_eq!(state["headline"]["groups"], 1);
    }
}
