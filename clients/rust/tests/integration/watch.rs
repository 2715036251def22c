//! Tests how the client resumes a watch after its stream has broken.

use crate::support::{Reaction, connected};
use fulcrum_api::wire::v1;
use fulcrum_client::{Error, ErrorAction, RequestError, WatchEvent, WatchPosition, WatchState, WatchToken};
use fulcrum_types::{
    Change, ChangeKind, Cursor, GroupId, LogPosition, MapVersion, ReplicatedTime, SlotSet, Version, VersionedValue,
};
use futures::{StreamExt, TryStreamExt};
use std::time::Duration;

fn at(index: u64) -> LogPosition {
    LogPosition::new(1, index)
}

fn token(position: WatchPosition) -> WatchToken {
    WatchToken(WatchState {
        map_version: MapVersion(1),
        groups: [(GroupId(1), position)].into(),
        ..WatchState::default()
    })
}

fn behind(index: u64) -> WatchPosition {
    WatchPosition::at(Cursor::behind(at(index)))
}

fn start(position: WatchPosition) -> v1::WatchResponse {
    v1::WatchResponse { start: Some(token(position).into()), ..Default::default() }
}

/// Builds a watch response with `puts` changes from the log entry at `index`. The response's watch position is just
/// after the last change.
fn reported(index: u64, puts: u32) -> v1::WatchResponse {
    let put = |ordinal| Change {
        position: at(index),
        ordinal,
        time: ReplicatedTime(9),
        key: "a".into(),
        kind: ChangeKind::Put(VersionedValue {
            value: format!("{index}.{ordinal}").into(),
            version: Version(index),
            expires_at_ms: 0,
        }),
        transaction: None,
        ends_entry: ordinal + 1 == puts,
    };
    v1::WatchResponse {
        group: 1,
        changes: (0..puts).map(|ordinal| put(ordinal).into()).collect(),
        position: Some(behind(index).into()),
        map_version: 1,
        ..Default::default()
    }
}

fn value(event: &WatchEvent) -> Option<String> {
    match event {
        WatchEvent::Change { change, .. } => match &change.kind {
            ChangeKind::Put(value) => Some(String::from_utf8_lossy(&value.value).into_owned()),
            _ => None,
        },
        _ => None,
    }
}

#[fulcrum_sim_hosts::test]
async fn a_broken_watch_resumes_at_its_position() {
    let (fake, client) = connected().await;
    fake.with(|state| {
        state.scripts.push_back(vec![]);
        state.scripts.push_back(vec![start(behind(4)), reported(5, 2)]);
        state.scripts.push_back(vec![start(behind(5)), reported(6, 1), reported(7, 0)]);
        state.scripts.push_back(vec![start(behind(7)), reported(8, 1)]);
    });
    let mut events = client.keyspace("k").watch().key("a").events();
    assert_eq!(events.token(), None);
    let mut values = Vec::new();
    while values.len() < 4 {
        let event = events.try_next().await.unwrap().unwrap();
        values.extend(value(&event));
    }
    assert_eq!(values, ["5.0", "5.1", "6.0", "8.0"]);
    let requests = fake.with(|state| state.watches.clone());
    let from: Vec<Option<WatchToken>> = requests.into_iter().map(|request| request.from.map(Into::into)).collect();
    assert_eq!(
        from,
        [None, None, Some(token(behind(5))), Some(token(behind(7)))],
        "the first stream broke before it sent a position"
    );
}

#[fulcrum_sim_hosts::test]
async fn the_token_moves_past_each_event() {
    let (fake, client) = connected().await;
    fake.with(|state| state.scripts.push_back(vec![start(behind(4)), reported(5, 2)]));
    let mut events = client.keyspace("k").watch().events();
    for part in [1, 2] {
        events.try_next().await.unwrap().unwrap();
        let half = WatchPosition::at(Cursor { position: at(5), part: Some(part) });
        assert_eq!(events.token(), Some(token(half)));
    }
    assert!(matches!(events.try_next().await, Ok(Some(WatchEvent::Progress(_)))));
    assert_eq!(events.token(), Some(token(behind(5))));
}

#[fulcrum_sim_hosts::test]
async fn a_token_that_advances_as_a_whole_causes_an_event() {
    let (fake, client) = connected().await;
    fake.with(|state| state.scripts.push_back(vec![start(behind(4)), reported(5, 0), start(behind(9))]));
    let mut events = client.keyspace("k").watch().events();
    for index in [5, 9] {
        assert!(matches!(events.try_next().await, Ok(Some(WatchEvent::Progress(_)))));
        assert_eq!(events.token(), Some(token(behind(index))));
    }
}

#[fulcrum_sim_hosts::test]
async fn a_resumed_watch_repeats_an_incomplete_page_of_current_values() {
    let (fake, client) = connected().await;
    let to_load = WatchPosition { cursor: Cursor::default(), loading: [("".into(), SlotSet::ALL)].into() };
    let row = |key: &'static str| v1::scan_page::Row {
        key: key.into(),
        value: Some(v1::Value::default()),
        siblings: Vec::new(),
        context: Default::default(),
    };
    let page = v1::WatchResponse { current: vec![row("a"), row("b")], current_complete: true, ..reported(5, 1) };
    fake.with(|state| state.scripts.push_back(vec![start(to_load.clone()), page]));
    let mut events = client.keyspace("k").watch().with_current().events();
    for _ in 0..3 {
        events.try_next().await.unwrap().unwrap();
        assert_eq!(events.token(), Some(token(to_load.clone())));
    }
    assert_eq!(events.try_next().await.unwrap(), Some(WatchEvent::CurrentComplete));
    assert_eq!(events.token(), Some(token(behind(5))));
    assert!(fake.with(|state| state.watches[0].include_current));
}

#[fulcrum_sim_hosts::test]
async fn a_watch_that_cannot_be_resumed_ends_with_an_error() {
    let (fake, client) = connected().await;
    let lost = RequestError::HistoryLost { group: GroupId(1), seen: at(5) };
    fake.with(|state| state.scripts.push_back(vec![start(behind(4)), reported(5, 1)]));
    fake.react([Reaction::Answer, Reaction::Refuse(RequestError::Overloaded), Reaction::Refuse(lost.clone())]);
    let events: Vec<_> = client.keyspace("k").watch().events().collect().await;
    let Some(Err(error @ Error::Request(cause))) = events.last() else { panic!("{events:?}") };
    assert_eq!((cause, error.action()), (&lost, ErrorAction::FixRequest));
    assert_eq!(fake.with(|state| state.watches.len()), 3);
}

#[fulcrum_sim_hosts::test]
async fn a_broken_watch_fails_after_its_stall_timeout() {
    let (_fake, client) = connected().await;
    let watch = client.keyspace("k").watch().stall_timeout(Duration::from_millis(200));
    let last = watch.events().collect::<Vec<_>>().await.pop();
    assert!(matches!(last, Some(Err(Error::Unreachable { .. }))), "{last:?}");
}

#[fulcrum_sim_hosts::test]
async fn a_watch_that_breaks_after_its_stall_timeout_still_reconnects() {
    let (fake, client) = connected().await;
    fake.with(|state| state.scripts.extend([vec![start(behind(4))], vec![start(behind(4)), reported(5, 1)]]));
    let mut events = client.keyspace("k").watch().stall_timeout(Duration::ZERO).events();
    let event = events.try_next().await.unwrap().unwrap();
    assert_eq!(value(&event).as_deref(), Some("5.0"));
}
