//! Reads ahead what a step will read. A step cannot stop halfway, so the runner delays an input until these reads no
//! longer need the disk. They change nothing.

use super::Core;
use crate::leaderless::contract::{Effect, Fault, Message, Store, Table};
use crate::leaderless::dot_index::missing_writes;
use crate::leaderless::marks;
use crate::leaderless::message::{Body, Header, Objects};
use crate::leaderless::step::{MAX_PAGE_BYTES, Step};
use fulcrum_types::{Now, Operation, Query, codec};

impl Core {
    /// Reads the records that a request will need. A scan must have its limits.
    ///
    /// # Errors
    /// The store cannot read.
    pub fn prefetch_request(operation: &Operation, store: &mut dyn Store) -> Result<(), Fault> {
        let mut effects = Vec::new();
        let step = &mut reading_step(store, &mut effects);

        match operation {
            Operation::Write(requests) => {
                step.prefetch(requests.iter().flat_map(|request| &request.ops).map(|op| &op.key[..]))
            }
            Operation::Read(request) => match &request.query {
                Query::Get { keys, .. } => step.prefetch(keys.iter().map(|key| &key[..])),
                Query::Scan(scan) => {
                    let range = (&scan.range.start[..], &scan.range.end[..]);
                    let max_bytes = MAX_PAGE_BYTES.min(scan.max_bytes as usize);
                    step.read_page(Table::Objects, range, scan.direction, scan.limit as usize, max_bytes)?;
                    Ok(())
                }
                Query::Current(_) | Query::Changes(_) | Query::Count(_) => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Reads the records that a message will need.
    ///
    /// # Errors
    /// The store cannot read.
    pub fn prefetch_message(&self, message: &Message, store: &mut dyn Store) -> Result<(), Fault> {
        // The core drops a message with a malformed header, so it needs no records.
        let mut rest = message.0.clone();
        if codec::take::<Header>(&mut rest).is_err() {
            return Ok(());
        }

        // Read what the handler of each body will read, in the same way.
        let mut effects = Vec::new();
        let step = &mut reading_step(store, &mut effects);
        while let Ok(body) = codec::take(&mut rest) {
            match body {
                Body::Store { objects, .. } | Body::Pulled { objects, .. } => prefetch_objects(step, &objects)?,
                // An equal page has no objects to merge.
                Body::Fetched(page) if page.is_equal => {}
                Body::Got(page) | Body::Fetched(page) => prefetch_objects(step, &page.objects)?,
                Body::Known(known) => prefetch_objects(step, &known.objects)?,
                Body::Get { keys, .. } => step.prefetch(keys.iter().map(|(key, _)| &key[..]))?,
                Body::Inquire { marks, .. } => {
                    for (_, mark) in marks {
                        marks::is_stored(step, mark)?;
                    }
                }
                Body::Fetch(fetch) => {
                    step.read_for_peer(&fetch)?;
                }
                Body::Pull { clock, .. } => {
                    let missing = missing_writes(&self.replica.state, step, &clock, self.replica.options.page_bytes)?;
                    step.prefetch(missing.iter().map(|entry| &entry.key[..]))?;
                }
                Body::Stored { .. } | Body::Probe(_) | Body::Report(_) => {}
            }
        }
        Ok(())
    }
}

/// A step that only reads the store, and therefore needs no time.
fn reading_step<'a>(store: &'a mut dyn Store, effects: &'a mut Vec<Effect>) -> Step<'a> {
    Step { now: Now::default(), own_wall_ms: 0, passed_ms: 0, store, effects }
}

fn prefetch_objects(step: &mut Step<'_>, objects: &Objects) -> Result<(), Fault> {
    step.prefetch(objects.entries.iter().map(|entry| &entry.key[..]))
}
