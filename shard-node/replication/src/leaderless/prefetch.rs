//! Reads ahead what a step will read. A step cannot stop halfway, so the runner delays an input until these reads no
//! longer need the disk. They change nothing.

use super::contract::{Fault, Message, Store, Table};
use super::copy::MAX_PAGE_BYTES;
use super::core::{Core, Step};
use super::message::{Body, Header, Objects};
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
                    let (limit, max_bytes) = (scan.limit as usize, MAX_PAGE_BYTES.min(scan.max_bytes as usize));
                    step.walk(Table::Objects, range, scan.direction, limit, max_bytes).map(drop)
                }
                Query::Current(_) | Query::Changes(_) => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Reads the records that a message will need.
    ///
    /// # Errors
    /// The store cannot read.
    pub fn prefetch_message(&self, message: &Message, store: &mut dyn Store) -> Result<(), Fault> {
        let (mut rest, mut effects) = (message.0.clone(), Vec::new());
        let step = &mut reading_step(store, &mut effects);
        let is_valid = codec::take::<Header>(&mut rest).is_ok();
        while is_valid && let Ok(body) = codec::take(&mut rest) {
            match body {
                Body::Store { objects, .. } | Body::Pulled { objects, .. } => step.prefetch_objects(&objects)?,
                Body::Got(page) | Body::Fetched(page) => step.prefetch_objects(&page.objects)?,
                Body::Known(known) => step.prefetch_objects(&known.objects)?,
                Body::Get { keys, .. } => step.prefetch(keys.iter().map(|(key, _)| &key[..]))?,
                Body::Inquire { marks, .. } => marks.iter().try_for_each(|(_, mark)| step.has_mark(*mark).map(drop))?,
                Body::Fetch(fetch) => step.fetched_records(&fetch).map(drop)?,
                Body::Pull { clock, .. } => {
                    let dots = self.missing_dots(step, &clock)?;
                    step.prefetch(dots.iter().map(|(_, key)| &key[..]))?;
                }
                Body::Stored { .. } | Body::Probe(_) | Body::Report(_) => {}
            }
        }
        Ok(())
    }
}

fn reading_step<'a>(store: &'a mut dyn Store, effects: &'a mut Vec<super::Effect>) -> Step<'a> {
    Step { now: Now::default(), own_wall_ms: 0, passed_ms: 0, store, effects }
}

impl Step<'_> {
    /// Reads the objects of these keys, until it has read a page.
    pub(super) fn prefetch<'a>(&mut self, keys: impl Iterator<Item = &'a [u8]>) -> Result<(), Fault> {
        let mut bytes = 0;
        for key in keys {
            bytes += self.record(key)?.len();
            if bytes > MAX_PAGE_BYTES {
                break;
            }
        }
        Ok(())
    }

    fn prefetch_objects(&mut self, objects: &Objects) -> Result<(), Fault> {
        self.prefetch(objects.entries.iter().map(|entry| &entry.key[..]))
    }

    /// Runs the reads of background work. Returns `None` if they need the disk, and the work must wait.
    pub(super) fn try_read<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T, Fault>) -> Result<Option<T>, Fault> {
        if !self.store.begin_attempt() {
            return Ok(None);
        }
        let result = read(self);
        self.store.end_attempt().then_some(result).transpose()
    }
}
