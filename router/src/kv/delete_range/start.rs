//! The start of a range delete: the last version of each group, before the first key is deleted.
//!
//! Every earlier write has at most that version. So has an intent, which keeps the version of its prepare. Every later
//! write has a higher one, so the range delete spares its row. The resume token carries the start to other routers.
//!
//! **Splits.** A child continues the versions of its parent, so it inherits the start of its nearest ancestor. The read
//! of a start fails on sealed slots, so the start precedes the fork.
//!
//! **Lost history.** A failover in `async` can lose the entry of the start, and issue its versions again. Each delete
//! therefore names that entry as its session's position, and fails with `HistoryLost` if the group lacks it.

use crate::dispatch::{Dispatch, RoutedRequest};
use crate::kv::scan::resume_token;
use crate::replies::unexpected_answer;
use bytes::Bytes;
use fulcrum_cluster::Keyspace;
use fulcrum_routing::{RequestKind, RequestPurpose};
use fulcrum_types::{
    Answer, Answered, GroupId, KeyRange, Level, LogPosition, Operation, RangeQuery, RequestError, SessionToken, Slot,
    SlotSet, TraceContext, TransactionAnswer, TransactionOperation, Version, codec,
};
use futures::future::try_join_all;
use std::collections::BTreeMap;
use std::iter::once;
use std::sync::Arc;
use tokio::time::Instant;

/// Limits the memory that decoding needs. A start of 1,024 groups fits.
const ENCODED_BYTES_MAX: usize = 48 * 1024;

/// The last applied entry of each group, with its version.
pub(super) type LastEntries = BTreeMap<GroupId, (LogPosition, Version)>;

/// The start of a range delete.
pub(super) struct Start {
    /// The keyspace whose groups `entries` names. Later splits do not change it.
    keyspace: Arc<Keyspace>,
    entries: LastEntries,
}

impl Start {
    /// Gives each group the entry that it has or inherits in `resumed`. Without one, the group starts at `current`.
    fn new(keyspace: Arc<Keyspace>, resumed: &LastEntries, mut current: LastEntries) -> Self {
        for (group, entry) in &mut current {
            if let Some(inherited) = keyspace.scaling.lineage(*group).find_map(|owner| resumed.get(&owner)) {
                *entry = *inherited;
            }
        }
        Self { keyspace, entries: current }
    }

    /// Whether the value of `key` with this version was written before the start.
    pub(super) fn covers(&self, key: &[u8], version: Version) -> bool {
        self.entries.get(&self.keyspace.group_of(key)).is_some_and(|(_, last)| version <= *last)
    }

    /// Returns the session of the deletes.
    pub(super) fn session(&self) -> SessionToken {
        let groups = self.entries.iter().map(|(group, (position, _))| (*group, *position)).collect();
        SessionToken { groups, ..SessionToken::default() }
    }

    /// Adds the start to the resume token of a scan. The empty token at the end of the range stays empty.
    pub(super) fn add_to(&self, token: Bytes) -> Bytes {
        if token.is_empty() {
            return token;
        }
        resume_token::with_moment(&token, &codec::encode_versioned(&self.entries))
    }
}

/// Returns the start in a client's resume token. It is empty for a token from before cluster version 3.
pub(super) fn entries_of(token: &Bytes) -> Result<LastEntries, RequestError> {
    let Some(encoded) = resume_token::moment(token) else { return Ok(LastEntries::new()) };
    let entries = (encoded.len() <= ENCODED_BYTES_MAX).then(|| codec::decode_versioned(&encoded).ok()).flatten();
    entries.ok_or_else(|| RequestError::Invalid {
        reason: "the resume token is not that of a range delete; nothing was deleted; start the delete again".into(),
    })
}

/// Reads the start of a call. A resumed call reads too, because that checks its cluster map and the client's session.
pub(super) struct StartRead {
    pub(super) keyspace: Arc<Keyspace>,
    /// The slot of all keys of the range, if they share one partition key.
    pub(super) slot: Option<Slot>,
    pub(super) session: Option<SessionToken>,
    pub(super) resumed: LastEntries,
}

impl StartRead {
    /// Asks all groups of the range side by side. Asks again if one of them has split.
    pub(super) async fn run(
        self,
        dispatch: &Arc<Dispatch>,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<Start, RequestError> {
        loop {
            let map = dispatch.table.view().map.clone();
            let keyspace = map.keyspace(self.keyspace.id).ok_or_else(|| map.missing_keyspace(&self.keyspace.name))?;
            let owners: Vec<(GroupId, SlotSet)> = match self.slot {
                Some(slot) => vec![(keyspace.slots.group_of(slot), once(slot).collect())],
                None => keyspace.slots.sets().iter().map(|(group, slots)| (*group, *slots)).collect(),
            };

            let requests = owners.into_iter().map(|(group, slots)| self.request(keyspace, group, slots, until));
            match try_join_all(requests.map(|request| dispatch.ask(request, trace))).await {
                Err(RequestError::WrongGroup { .. }) if dispatch.table.view().map.version() > map.version() => {}
                responses => {
                    let current = responses?.into_iter().map(last_entry).collect::<Result<_, _>>()?;
                    return Ok(Start::new(keyspace.clone(), &self.resumed, current));
                }
            }
        }
    }

    /// Builds the read of an empty range, whose response has only the group's last version.
    fn request(&self, keyspace: &Arc<Keyspace>, group: GroupId, slots: SlotSet, until: Instant) -> RoutedRequest {
        let operation = Operation::Transaction(TransactionOperation::Read {
            begun_at_ms: TransactionOperation::NEVER_BEGUN_MS,
            seen: keyspace.session_position(group, self.session.as_ref()),
            keys: Vec::new(),
            ranges: vec![RangeQuery::new(KeyRange::new("\0", "\0"), slots)],
            reservation: None,
            is_local: false,
        });
        let kind = RequestKind::ReadAtPrimary(Level::Session);
        RoutedRequest::new(RequestPurpose::Scan, kind, keyspace.clone(), group, operation, until)
    }
}

fn last_entry(Answered { answer, receipt }: Answered) -> Result<(GroupId, (LogPosition, Version)), RequestError> {
    if let Answer::Transaction(TransactionAnswer::Observations(found)) = &answer
        && let [range] = &found.ranges[..]
    {
        return Ok((receipt.group, (receipt.position(), range.since)));
    }
    Err(unexpected_answer(&answer))
}

#[cfg(test)]
mod tests;
