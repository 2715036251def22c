//! Copies groups whose pages come from a link that counts its round trips.

use super::*;
use fulcrum_client::RequestError;
use fulcrum_types::{GroupId, KeyspaceId, LogPosition, Version, VersionedValue};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

/// A link on which each page takes one round trip.
#[derive(Default)]
struct Link {
    /// The groups whose router sends pages, and their highest number after the first pages.
    streams: RefCell<BTreeSet<u64>>,
    streams_max: Cell<usize>,
    /// The round trip in which the last group has ended.
    last_end: Cell<u64>,
}

struct Pages<'a> {
    link: &'a Link,
    group: u64,
    pages: u64,
    sent: u64,
    /// The round trip in which the last page has arrived.
    round_trips: u64,
    fails_after: Option<u64>,
}

impl GroupPages for Pages<'_> {
    async fn next(&mut self) -> Result<Option<Vec<Row>>, Error> {
        let link = self.link;
        if self.sent == self.pages {
            link.streams.borrow_mut().remove(&self.group);
            link.last_end.set(link.last_end.get().max(self.round_trips));
            return Ok(None);
        }
        if self.fails_after == Some(self.sent) {
            return Err(Error::Request(RequestError::SnapshotLost { group: GroupId(self.group) }));
        }

        // A stream that opens after the end of another one has waited for it.
        if link.streams.borrow_mut().insert(self.group) {
            self.round_trips = self.round_trips.max(link.last_end.get());
        }
        if self.sent > 1 {
            link.streams_max.set(link.streams_max.get().max(link.streams.borrow().len()));
        }
        tokio::task::yield_now().await;
        self.round_trips += 1;
        self.sent += 1;

        let value = VersionedValue { value: "value".into(), version: Version(1), expires_at_ms: 0 };
        let key = self.sent.to_be_bytes().to_vec().into();
        Ok(Some(vec![Row { key, value, written_at_ms: 0, siblings: 1, context: Default::default() }]))
    }

    fn pause(&mut self) {
        self.link.streams.borrow_mut().remove(&self.group);
    }
}

fn sources(link: &Link, groups: u64, pages: u64) -> Vec<GroupSource<Pages<'_>>> {
    let source = |id| GroupSource {
        group: CutGroup { keyspace: KeyspaceId(1), group: GroupId(id), position: LogPosition::default(), time_ms: 0 },
        error_prefix: format!("group {id}"),
        pages: Pages { link, group: id, pages, sent: 0, round_trips: 0, fails_after: None },
    };
    (0..groups).map(source).collect()
}

async fn save(rate: Option<u64>, sources: Vec<GroupSource<Pages<'_>>>) -> Result<Vec<GroupEntry>, String> {
    let folder = tempfile::tempdir().unwrap();
    let directory = crate::commands::backup::open(folder.path()).unwrap();
    let background = BackgroundTasks::default();
    let saved = GroupCopier::new(&directory, &background, rate, 0).save_all(sources).await;
    assert!(background.writers.is_empty(), "a writer could still add a file");
    saved.map_err(|(BackupError::Temporary(failure) | BackupError::Permanent(failure))| failure.what)
}

#[tokio::test]
async fn eight_groups_take_the_round_trips_of_one_unless_a_rate_forbids_it() {
    for (rate, round_trips) in [(None, 20), (Some(PAGE_BYTES), 8 * 20)] {
        let link = Link::default();
        let saved = save(rate, sources(&link, 8, 20)).await.unwrap();
        assert!(saved.iter().map(|entry| (entry.id, entry.keys)).eq((0..8).map(|id| (id, 20))));
        assert_eq!(link.last_end.get(), round_trips);
    }
}

#[tokio::test]
async fn groups_without_a_writer_pause_after_their_first_page() {
    let link = Link::default();
    let saved = save(None, sources(&link, READERS_MAX, 20)).await.unwrap();
    assert!(saved.iter().map(|entry| entry.id).eq(0..READERS_MAX));
    assert_eq!(link.streams_max.get() as u64, WRITERS_MAX);
}

#[tokio::test]
async fn a_failed_group_stops_the_others_and_is_the_reported_cause() {
    let link = Link::default();
    let mut endless = sources(&link, 40, u64::MAX);
    // Any of the readers can get the writers, but one of these does.
    let failing = 0..=READERS_MAX - WRITERS_MAX;
    failing.clone().for_each(|group| endless[group as usize].pages.fails_after = Some(3));
    let cause = save(None, endless).await.unwrap_err();
    assert!(failing.into_iter().any(|group| cause == format!("group {group}")), "{cause}");
}
