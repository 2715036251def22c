//! Traces log entries received from a primary. Each entry gets one span, from its arrival until this replica
//! acknowledges it as durable.

use super::{ACK_TIMEOUT, ChildSpan, EntryContext, TRACES_MAX};
use fulcrum_api::trace::{self, SpanSide};
use fulcrum_os::clock::Anchor;
use fulcrum_types::{Epoch, GroupId, Index, Mono, TraceContext};
use std::collections::BTreeMap;

struct EntryTrace {
    sent_by: TraceContext,
    epoch: Epoch,
    received: Mono,
}

#[derive(Default)]
pub(super) struct EntrySpans {
    entries: BTreeMap<(GroupId, Index), EntryTrace>,
}

impl EntrySpans {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn received(&mut self, group: GroupId, epoch: Epoch, traced: &[EntryContext], now: Mono) {
        for (index, sent_by) in traced {
            let existing = self.entries.get(&(group, *index));
            // Skip entries that are already traced or exceed the limit. An entry from a newer epoch at a traced index
            // is a different entry, so it gets a new trace.
            if existing.is_some_and(|entry| entry.epoch >= epoch) || self.entries.len() >= TRACES_MAX {
                continue;
            }
            let entry = EntryTrace { sent_by: *sent_by, epoch, received: now };
            self.entries.insert((group, *index), entry);
        }
    }

    /// Records the spans of a group's entries up to `through`.
    pub(super) fn persisted(&mut self, group: GroupId, through: Index, now: Mono) {
        if self.entries.is_empty() {
            return;
        }

        let durable = (group, Index::ZERO)..=(group, through);
        let anchor = Anchor::now();
        for ((group, index), entry) in self.entries.extract_if(durable, |_, _| true) {
            let mut span = ChildSpan::new(entry.sent_by, "append", entry.received, now);
            span.kind = SpanSide::Server;
            span.attributes = vec![
                ("fulcrum.group", group.number().into()),
                ("fulcrum.epoch", entry.epoch.0.into()),
                ("fulcrum.index", index.0.into()),
                ("fulcrum.role", "backup".into()),
            ];
            trace::record(span.into_record(&anchor));
        }
    }

    /// Drops the traces of entries that were not acknowledged within `ACK_TIMEOUT`, without recording a span. The
    /// primary has given up on these entries, or other entries have replaced them.
    pub(super) fn expire(&mut self, now: Mono) {
        self.entries.retain(|_, entry| now.since(entry.received) < ACK_TIMEOUT);
    }
}
