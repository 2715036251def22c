//! Read repair. A replica merges the objects that its peers return for a read, and updates the peers that have less.

use super::contract::Fault;
use super::core::{Core, Step};
use super::message::{Body, Entry, Header, Page};
use bytes::Bytes;
use fulcrum_types::NodeId;

impl Core {
    /// Merges a peer's objects, and sends the results to the peers that have less. Returns whether all were accepted.
    pub(super) fn repair_by_read(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        header: &Header,
        page: &Page,
        entries: &[Entry],
    ) -> Result<bool, Fault> {
        if entries.is_empty() {
            return Ok(header.clean >= self.state.clock.forgotten);
        }
        let Some(sender) = self.sender(header, &page.objects) else {
            return Ok(false);
        };
        self.restore_lost(step, from, header, page, Bytes::is_empty)?;
        let (mut repairs, mut news, mut accepted) = (Vec::new(), Vec::new(), true);
        for entry in entries {
            let merged = self.merge_entry(step, &sender, entry)?;
            accepted &= merged.is_some();
            let Some(merged) = merged else { continue };
            self.counts.read_repairs += u64::from(merged.changed) + u64::from(merged.sender_differs);
            let repair = || Entry::new(entry.key.clone(), merged.record.clone());
            repairs.extend(merged.sender_differs.then(repair));
            news.extend(merged.changed.then(repair));
        }
        self.send_repairs(repairs, |node| node == from);
        // A peer that had the same as this replica has returned no object, and now has less.
        self.send_repairs(news, |node| node != from);
        Ok(accepted)
    }

    fn send_repairs(&mut self, entries: Vec<Entry>, is_recipient: impl Fn(NodeId) -> bool) {
        for objects in self.parts(entries).into_iter().filter(|part| !part.entries.is_empty()) {
            let body = Body::Store { id: None, objects }.encode();
            for node in self.others.iter().filter(|node| is_recipient(**node)) {
                self.peers.entry(*node).or_default().post(body.clone());
            }
        }
    }
}
