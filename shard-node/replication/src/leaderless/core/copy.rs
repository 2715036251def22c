//! Full copies, for a replica that lacks writes below the floor of a peer. The dot index no longer has those writes.
//!
//! The *floor* is the set of writes that every replica is known to have. Ordinary repair finds only the later writes,
//! through the *dot index*. A *mark* records that a request was applied or replaced, so that a retry changes nothing.
//!
//! The replica copies the marks of one peer and then merges all its objects, page by page. A key that a page lacks
//! counts as an empty object under the peer's floor, so the copy also removes values that were deleted meanwhile. At
//! the end, the replica takes over the floor of the first page, and repairs the rest through the dot index.
//!
//! Any peer with that floor has all writes below it. If the source falls silent, such a peer supplies the rest.

use super::{Core, retirement};
use crate::leaderless::contract::Fault;
use crate::leaderless::full_disk;
use crate::leaderless::marks;
use crate::leaderless::message::{Header, Page};
use crate::leaderless::pages::with_absent_keys;
use crate::leaderless::replica::transfer::{self, CopyPosition};
use crate::leaderless::step::Step;
use bytes::Bytes;
use fulcrum_types::{Direction, KeyRange, Mono, NodeId, VersionVector};

impl Core {
    /// Begins a full copy from `source`, with its marks.
    pub(super) fn start_copy(&mut self, now: Mono, source: NodeId) {
        let owed = full_disk::owed_during_copy(&self.replica, source);
        // The peer's floor proves that this replica has lost writes, or that the group has continued without it.
        self.start_takeover(now);
        self.replica.state.set_owed(owed);
        transfer::fetch(&mut self.replica, now, source, CopyPosition::Marks(Bytes::new()), None);
    }

    /// Stores a page of the running copy, and asks for the next one.
    pub(super) fn on_copied_page(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        header: &Header,
        page: &Page,
    ) -> Result<(), Fault> {
        let replica = &mut self.replica;
        let Some(position) = replica.transfers.copy_position().cloned() else {
            return Ok(());
        };

        // A source whose floor has fallen since the first page has lost data.
        let floor = replica.transfers.copy_floor().unwrap_or(&page.objects.floor).clone();
        let sender = match replica.sender(header, &page.objects) {
            Some(sender) if page.objects.floor.covers_all(&floor) => sender,
            _ => {
                replica.transfers.stop();
                replica.peers.entry(from).forget_uncovered_reports();
                return Ok(());
            }
        };

        // Store the page. The objects follow the last page of the marks.
        let next_position = match position {
            CopyPosition::Marks(_) => {
                marks::store_page(&mut replica.state, step, &page.objects.entries, &floor)?;
                match &page.next {
                    Some(next) => Some(CopyPosition::Marks(next.clone())),
                    None => Some(CopyPosition::Objects(Bytes::new())),
                }
            }
            CopyPosition::Objects(start) => {
                let (entries, next) = with_absent_keys(step, &KeyRange::new(start, ""), Direction::Forward, page)?;
                replica.state.record_copy(&floor);
                for entry in &entries {
                    let outcome = replica.merge(step, &sender, entry)?;
                    if outcome.is_none() {
                        // The request times out, and the replica asks for this page again.
                        return Ok(());
                    }
                }
                next.map(CopyPosition::Objects)
            }
        };

        match next_position {
            Some(position) => transfer::fetch(replica, step.now.mono, from, position, Some(floor)),
            None => self.finish_copy(step, &floor),
        }
        Ok(())
    }

    /// Takes over the floor of the source, and lets ordinary repair fetch the later writes.
    fn finish_copy(&mut self, step: &mut Step<'_>, floor: &VersionVector) {
        self.replica.transfers.stop();
        self.replica.counts.full_copies += 1;
        self.extend_floor(step.now.mono, floor);
        self.cover_reports(step);
        self.advance_transfer(step.now.mono);
    }

    /// Resolves the unfinished copies, once the replica has the writes of the members. Returns false if that must wait.
    ///
    /// If even the members lack the rest of a copy, its source has lost its data. Repair cannot spread the copied part,
    /// because no clock lists it. The replica therefore adds the id of a write that never happened to its floor. Its
    /// peers are then behind that floor, and copy all its objects.
    pub(super) fn settle_copies(&mut self, now: Mono) -> bool {
        // The copy may lack only a retirement that the replica has postponed.
        let replica = &mut self.replica;
        retirement::inherit_from_reports(replica);

        if replica.state.has_partial_copy() {
            if replica.transfers.copy_floor().is_some() || replica.state.has_unlisted {
                return false;
            }
            replica.actor.begin_era(&mut replica.state);
            let unused = replica.actor.next_dot();
            self.extend_floor(now, &VersionVector::from_iter([unused]));
        }

        self.replica.state.forget_copies();
        true
    }
}
