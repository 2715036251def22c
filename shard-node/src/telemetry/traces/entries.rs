//! Traces log entries received from a primary. Each entry gets one span, from its arrival until this replica
//! acknowledges it as durable.

use super::{ACK_TIMEOUT, EntryContext, TRACES_MAX};
use fulcrum_api::trace::{self, Span, SpanSide};
use fulcrum_server::telemetry::SpanAttributes;
use fulcrum_types::{Epoch, GroupId, Index, Mono};
use std::collections::BTreeMap;

struct EntryTrace {
    span: Span,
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

            let span = trace::follow(SpanSide::Server, "append", Some(*sent_by));
            span.set_number("fulcrum.group", group.number());
            span.set_number("fulcrum.epoch", epoch.0);
            span.set_number("fulcrum.index", index.0);
            span.set("fulcrum.role", "backup");
            self.entries.insert((group, *index), EntryTrace { span, epoch, received: now });
        }
    }

    /// Ends the spans of a group's entries up to `through`.
    pub(super) fn persisted(&mut self, group: GroupId, through: Index) {
        for (_, entry) in self.entries.extract_if((group, Index::ZERO)..=(group, through), |_, _| true) {
            entry.span.end(None);
        }
    }

    /// Cancels the spans of entries that were not acknowledged within `ACK_TIMEOUT`. The primary has given up on these
    /// entries, or other entries have replaced them.
    pub(super) fn expire(&mut self, now: Mono) {
        self.entries.retain(|_, entry| now.since(entry.received) < ACK_TIMEOUT);
    }
}
