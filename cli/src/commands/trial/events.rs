//! Shows the last events of a run.

use fulcrum_lab::trial::Event;

/// The explanation shows this many events.
const EVENTS_SHOWN: usize = 5;

pub(super) fn last(events: &[Event]) -> &[Event] {
    &events[events.len().saturating_sub(EVENTS_SHOWN)..]
}

/// Lists the last events, each on a line.
pub(super) fn last_events(events: &[Event]) -> String {
    let add = |list, event: &Event| format!("{list}\n  {}: {}", event.keyspace, event.text);
    last(events).iter().fold("The last events:".to_owned(), add)
}
