//! Decides what a scan reads next, and merges the rows of the groups in the direction of the scan.
//!
//! Each group has a buffer of rows, and a boundary at which its next read starts. The first of these boundaries is the
//! **frontier**. The rows before it have no gaps and can be returned. The other rows stay in their buffers, so the scan
//! reads each row once.
//!
//! ```text
//! group  buffer  next read at
//! g1     a d     e             <- the frontier
//! g2     b f h   i
//! ```
//!
//! Here [`Merge::fill`] returns a, b and d. It keeps f, because g1 may still have e. [`Merge::plan`] then reads g1, and
//! [`Merge::add`] buffers the response.
//!
//! One round reads as many groups as the buffers have room for. Only the group at the frontier may exceed its byte
//! limit, and only by the row at which its read starts. Other groups with large rows then get a limit that fits it.

use bytes::Bytes;
use fulcrum_api::wire::kv::KeyValues;
use fulcrum_api::wire::v1;
use fulcrum_types::{Direction, GroupId, KeyRange, SlotSet, VersionedValue};
use prost::Message;
use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BinaryHeap, VecDeque};

/// While the buffers hold this many bytes, the scan reads only the group at the frontier. One read of every group fills
/// half of it.
const BUFFER_BYTES: usize = 12 * 1024 * 1024;
/// One round expects at most this many rows. A decoded row needs about 200 bytes, however small it is.
const ROUND_ROWS: u64 = 12_000;
/// Limits of one read.
const READ_ROWS: u64 = 512;
pub(super) const READ_BYTES: usize = 1024 * 1024;
/// Byte limit for each row of a group's first read, if the scan needs fewer rows than there are groups.
const PEEK_BYTES: usize = 2048;
/// A long scan expects at least so many rows of each group at first. Fewer would need many rounds for the first page.
const FIRST_ROWS_PER_GROUP: usize = 4;
/// So many doublings take a read from one row to [`READ_ROWS`].
const DOUBLINGS_MAX: u32 = 9;
/// A page is worth sending with this many rows, or with a third of [`PAGE_BYTES`].
const PAGE_ROWS: usize = 512;
/// Maximum size of a page, unless a single row is larger. With all other fields, the message stays below 4 MiB, which
/// is the default limit of most clients.
const PAGE_BYTES: usize = 3 * 1024 * 1024;
/// Estimated size of a row without its key and values.
const ROW_BYTES: usize = 32;

/// A key with its values.
pub(super) type Row = (Bytes, RowValues);

/// The values of a buffered row. They have the size of one value, so the rows stay in the vector of their response.
pub(super) enum RowValues {
    Ordered(VersionedValue),
    Leaderless(Box<KeyValues>),
}

/// Sorts keys and boundaries in the order in which a scan reaches them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank<'a> {
    /// The empty boundary. A scan without a bound begins there, in both directions.
    Beginning,
    Forward(&'a [u8]),
    Reverse(Reverse<&'a [u8]>),
}

/// Returns the place of a key or boundary in the order of a scan.
pub(super) fn rank(direction: Direction, key: &[u8]) -> Rank<'_> {
    match direction {
        _ if key.is_empty() => Rank::Beginning,
        Direction::Forward => Rank::Forward(key),
        Direction::Reverse => Rank::Reverse(Reverse(key)),
    }
}

/// A request to one group.
pub(super) struct Read {
    pub(super) group: GroupId,
    /// Index of the group's buffer. It is valid until the next [`Merge::assign`].
    buffer: usize,
    /// The boundary at which the read starts.
    pub(super) from: Bytes,
    pub(super) limit: u32,
    pub(super) max_bytes: u32,
    /// Whether this is the first read of these slots. All first reads of a round have the same limits.
    pub(super) is_first: bool,
    /// Whether even the first row must fit into `max_bytes`.
    pub(super) has_hard_limit: bool,
}

/// Rows for the client.
pub(super) struct Page {
    pub(super) rows: Vec<v1::scan_page::Row>,
    rows_max: usize,
    bytes: usize,
    /// The next row did not fit.
    is_full: bool,
}

impl Page {
    pub(super) fn new(rows_max: usize) -> Self {
        Self { rows: Vec::new(), rows_max, bytes: 0, is_full: false }
    }

    /// Whether the page is worth sending.
    pub(super) fn is_ready(&self) -> bool {
        self.is_full || self.rows.len() >= PAGE_ROWS || self.bytes >= PAGE_BYTES / 3
    }

    /// Whether the next row did not fit.
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }
}

/// The rows of one group that the scan has read and not returned yet.
#[derive(Default)]
struct Buffer {
    group: GroupId,
    slots: SlotSet,
    rows: VecDeque<Row>,
    /// Size of `rows`.
    bytes: usize,
    /// The responses from which `rows` come. One row keeps its whole response in memory.
    responses: VecDeque<BufferedResponse>,
    /// Start of the next read. `None` if the group has no more rows.
    next: Option<Bytes>,
    /// Whether the group has answered a read since it got these slots.
    was_read: bool,
    /// The largest row of the last response. `None` if it had none, because the next row can then be large.
    largest_row: Option<usize>,
    /// The byte limit that the next row is known to exceed, or 0.
    exceeded_limit: usize,
}

/// The size of a response, and the number of its rows that are still in the buffer.
struct BufferedResponse {
    rows_left: usize,
    bytes: usize,
}

impl Buffer {
    fn new(group: GroupId, slots: SlotSet, start: Bytes) -> Self {
        Self { group, slots, next: Some(start), ..Self::default() }
    }

    /// Takes the first row. The last row of a response releases that response.
    fn pop(&mut self) -> Option<Row> {
        let row = self.rows.pop_front()?;
        self.bytes -= row_bytes(&row);

        let response = self.responses.front_mut()?;
        response.rows_left -= 1;
        if response.rows_left == 0 {
            self.responses.pop_front();
        }
        Some(row)
    }
}

/// A group that has further rows to read.
struct OpenGroup<'a> {
    group: GroupId,
    index: usize,
    from: &'a Bytes,
    buffer: &'a Buffer,
}

/// The state of a scan between its reads.
#[derive(Default)]
pub(super) struct Merge {
    /// In ascending order of the groups.
    buffers: Vec<Buffer>,
    direction: Direction,
    /// All rows before this boundary were returned.
    position: Bytes,
    /// Number of rows that may still be returned.
    rows_left: u64,
    rows_returned: u64,
    /// The size of the largest row. It halves with each round, so that one large row does not slow the whole scan.
    large_row_bytes: usize,
    /// The group that was last at the frontier.
    frontier_group: GroupId,
    /// For how many further rounds that group has stayed there. Each of them doubles the size of its reads.
    doublings: u32,
    /// The least limit of a group's first read.
    first_rows: u64,
}

impl Merge {
    pub(super) fn new(range: &KeyRange, direction: Direction, limit: u64) -> Self {
        let position = if direction == Direction::Forward { range.start.clone() } else { range.end.clone() };
        Self { direction, position, rows_left: limit, ..Self::default() }
    }

    /// Makes the first round likely to reach the limit, if the keys spread by hash.
    pub(super) fn aim_at_limit(&mut self, groups: u64) {
        self.first_rows = share_with_margin(self.rows_left, groups);
    }

    /// Makes the first round as large as a round may be.
    pub(super) fn read_most(&mut self, groups: u64) {
        self.first_rows = READ_ROWS.min(ROUND_ROWS / groups);
    }

    /// Whether the scan has read enough rows for a page, although it cannot return all of them yet.
    pub(super) fn has_read_a_page(&self) -> bool {
        self.rows_returned as usize + self.buffers.iter().map(|buffer| buffer.rows.len()).sum::<usize>() >= PAGE_ROWS
    }

    /// Sets the groups and their slots. A group whose slots have changed starts again at the position, so that each key
    /// comes from exactly one group.
    pub(super) fn assign(&mut self, groups: impl Iterator<Item = (GroupId, SlotSet)>) {
        let mut before = std::mem::take(&mut self.buffers);
        let buffers = groups.map(|(group, slots)| {
            let unread = Buffer::new(group, slots, self.position.clone());
            match before.binary_search_by_key(&group, |buffer| buffer.group) {
                Ok(index) if before[index].slots == slots => std::mem::replace(&mut before[index], unread),
                _ => unread,
            }
        });
        self.buffers = buffers.collect();
        self.buffers.sort_unstable_by_key(|buffer| buffer.group);
    }

    /// The groups of the last [`Self::assign`], with their slots.
    pub(super) fn owners(&self) -> impl Iterator<Item = (GroupId, SlotSet)> {
        self.buffers.iter().map(|buffer| (buffer.group, buffer.slots))
    }

    /// Drops all buffered rows, and continues at a later boundary. `None` is the end of the range.
    pub(super) fn skip_to(&mut self, boundary: Option<Bytes>) {
        for buffer in &mut self.buffers {
            *buffer = Buffer { next: boundary.clone(), ..Buffer::new(buffer.group, buffer.slots, Bytes::new()) };
        }
        if let Some(boundary) = boundary {
            self.position = boundary;
        }
    }

    /// The slots that a read covers.
    pub(super) fn slots(&self, read: &Read) -> SlotSet {
        self.buffers[read.buffer].slots
    }

    pub(super) fn rows_left(&self) -> u64 {
        self.rows_left
    }

    pub(super) fn position(&self) -> &Bytes {
        &self.position
    }

    /// Whether the scan has returned all rows of its range.
    pub(super) fn is_exhausted(&self) -> bool {
        self.buffers.iter().all(|buffer| buffer.next.is_none() && buffer.rows.is_empty())
    }

    /// Whether the scan has reached its limit or the end of its range.
    pub(super) fn is_finished(&self) -> bool {
        self.rows_left == 0 || self.is_exhausted()
    }

    /// The memory of all responses that still have a row in a buffer.
    fn buffered_bytes(&self) -> usize {
        let responses = self.buffers.iter().flat_map(|buffer| &buffer.responses);
        responses.map(|response| response.bytes).sum()
    }

    /// Plans one round of reads. Call it when [`Self::fill`] has taken all rows before the frontier.
    pub(super) fn plan(&mut self) -> Vec<Read> {
        let open = open_groups(&self.buffers, self.direction);
        let Some(first) = open.first() else {
            return Vec::new();
        };

        // Consecutive keys with one partition key are all in one group. Its reads double while it stays at the frontier.
        if self.frontier_group == first.group {
            self.doublings = (self.doublings + 1).min(DOUBLINGS_MAX);
        } else {
            self.frontier_group = first.group;
            self.doublings = 0;
        }

        // Reads grow with the number of returned rows, because a client can cancel the scan at any time.
        let at_first = PAGE_ROWS.max(FIRST_ROWS_PER_GROUP * open.len());
        let wanted = self.rows_left.min((2 * self.rows_returned).max(at_first as u64).min(ROUND_ROWS));
        let rows = self.rows_per_read(wanted, open.len() as u64);
        let first_rows = rows.max(self.first_rows);
        let bytes = (BUFFER_BYTES / 2 / self.buffers.len()).min(READ_BYTES);
        let free = BUFFER_BYTES.saturating_sub(self.buffered_bytes());
        let large_bytes = bytes.max(self.large_row_bytes + self.large_row_bytes / 4);
        self.large_row_bytes /= 2;

        // The scan cannot advance without the unread groups and the one at the frontier. Other groups read ahead.
        let last_needed = self.last_needed_row();
        let mut planned_bytes = 0;
        let mut reads = Vec::with_capacity(open.len());
        for &OpenGroup { group, index, from, buffer } in &open {
            let ahead_bytes = if buffer.largest_row.is_some_and(|row| 2 * row <= bytes) { bytes } else { large_bytes };
            let is_low = (buffer.rows.len() as u64) < rows && 2 * buffer.bytes < bytes;
            let has_room = (reads.len() as u64) < self.rows_left && planned_bytes + ahead_bytes <= free;
            let may_read_ahead = is_low && has_room && ahead_bytes > buffer.exceeded_limit;
            let (limit, max_bytes) = if !buffer.was_read && wanted < open.len() as u64 {
                // Only some groups will contribute a row, so learn only the keys of large rows.
                (first_rows, bytes.min(first_rows as usize * PEEK_BYTES))
            } else if !buffer.was_read {
                (first_rows, bytes)
            } else if group == self.frontier_group {
                (rows << self.doublings, (bytes << self.doublings).min(free.max(bytes)).min(READ_BYTES))
            } else if may_read_ahead && last_needed.is_none_or(|key| !self.direction.has_covered(from, key)) {
                (rows, ahead_bytes)
            } else {
                continue;
            };

            planned_bytes += max_bytes;
            reads.push(Read {
                group,
                buffer: index,
                from: from.clone(),
                limit: limit.min(READ_ROWS).min(self.rows_left) as u32,
                max_bytes: max_bytes as u32,
                is_first: !buffer.was_read,
                has_hard_limit: group != self.frontier_group || (!buffer.was_read && open.len() > 1),
            });
        }
        reads
    }

    /// Returns how many rows to read from each of so many groups, which must contribute `wanted` rows together.
    fn rows_per_read(&self, wanted: u64, groups: u64) -> u64 {
        // Keys spread by hash, so a group's real share deviates by about its square root. Reading one such deviation
        // more saves most further rounds. A short scan adds two, because a second round would double its duration.
        if self.rows_returned == 0 && self.rows_left < PAGE_ROWS as u64 {
            return share_with_margin(wanted, groups);
        }
        let share = wanted.div_ceil(groups);
        (share + share.saturating_sub(1).isqrt()).min(READ_ROWS)
    }

    /// Returns the key with which the buffered rows alone reach the limit. No row after it can be returned.
    fn last_needed_row(&self) -> Option<&Bytes> {
        let buffered: usize = self.buffers.iter().map(|buffer| buffer.rows.len()).sum();
        if self.rows_left > buffered as u64 {
            return None;
        }
        let (_, (key, _)) = rows_in_order(&self.buffers, self.direction).take(self.rows_left as usize).last()?;
        Some(key)
    }

    /// Adds the response to a read. It covers the keys before `next`.
    pub(super) fn add(&mut self, read: &Read, rows: Vec<Row>, next: Option<Bytes>) {
        let buffer = &mut self.buffers[read.buffer];
        debug_assert_eq!(buffer.group, read.group, "the groups must not change during a round");
        buffer.largest_row = rows.iter().map(row_bytes).max();
        buffer.exceeded_limit = if next.as_ref() == Some(&read.from) { read.max_bytes as usize } else { 0 };
        self.large_row_bytes = self.large_row_bytes.max(buffer.largest_row.unwrap_or(0));

        if !rows.is_empty() {
            let bytes = rows.iter().map(row_bytes).sum();
            buffer.bytes += bytes;
            buffer.responses.push_back(BufferedResponse { rows_left: rows.len(), bytes });
            if buffer.rows.is_empty() {
                buffer.rows = rows.into();
            } else {
                buffer.rows.extend(rows);
            }
        }

        // Copy the key, because it shares the memory of the whole response.
        buffer.next = next.as_deref().map(Bytes::copy_from_slice);
        buffer.was_read = true;
    }

    /// Moves the rows before the frontier into `page`, as far as they fit.
    pub(super) fn fill(&mut self, page: &mut Page) {
        let direction = self.direction;
        let boundaries = self.buffers.iter().filter_map(|buffer| buffer.next.as_ref());
        let frontier = boundaries.min_by_key(|&next| rank(direction, next));
        let mut position = frontier.cloned();

        // Choose the rows, until the page is full or no row lies before the frontier.
        let mut sources = Vec::new();
        for (source, row) in rows_in_order(&self.buffers, direction) {
            if frontier.is_some_and(|frontier| frontier.is_empty() || !direction.has_covered(frontier, &row.0)) {
                break;
            }
            let bytes = row_bytes(row);
            let rows = page.rows.len() + sources.len();
            let is_too_large = page.bytes + bytes > PAGE_BYTES && rows > 0;
            page.is_full = self.rows_left == 0 || rows == page.rows_max || is_too_large;
            if page.is_full {
                position = Some(direction.before(&row.0));
                break;
            }

            sources.push(source);
            page.bytes += bytes;
            self.rows_left -= 1;
            self.rows_returned += 1;
        }

        page.rows.reserve(sources.len());
        page.rows.extend(sources.into_iter().filter_map(|source| self.buffers[source].pop()).map(row_to_wire));
        if let Some(position) = position {
            self.position = position;
        }
    }
}

/// Returns a group's share of the wanted rows, and two standard deviations more.
fn share_with_margin(wanted: u64, groups: u64) -> u64 {
    (wanted + (4 * wanted * groups).isqrt()).div_ceil(groups).min(READ_ROWS)
}

/// Returns the buffered rows in the direction of the scan, each with the index of its buffer.
fn rows_in_order(buffers: &[Buffer], direction: Direction) -> impl Iterator<Item = (usize, &Row)> {
    let head = move |source: usize, index: usize| {
        let (key, _) = buffers[source].rows.get(index)?;
        Some(Reverse((rank(direction, key), source, index)))
    };
    let mut heads: BinaryHeap<_> = (0..buffers.len()).filter_map(|source| head(source, 0)).collect();
    std::iter::from_fn(move || {
        let mut first = heads.peek_mut()?;
        let Reverse((_, source, index)) = *first;
        match head(source, index + 1) {
            Some(next) => *first = next,
            None => _ = PeekMut::pop(first),
        }
        Some((source, &buffers[source].rows[index]))
    })
}

fn row_to_wire((key, values): Row) -> v1::scan_page::Row {
    match values {
        RowValues::Ordered(value) => KeyValues::from(Some(value)).into_row(key),
        RowValues::Leaderless(values) => values.into_row(key),
    }
}

/// Estimates the bytes of a row.
fn row_bytes((key, values): &Row) -> usize {
    let values = match values {
        RowValues::Ordered(found) => return ROW_BYTES + key.len() + found.value.len(),
        RowValues::Leaderless(values) => values,
    };
    let siblings: usize = values.siblings.iter().map(Message::encoded_len).sum();
    let value = values.value.as_ref().map_or(0, |value| value.value.len());
    ROW_BYTES + key.len() + value + siblings + values.context.len()
}

/// Returns the groups that have further rows. The group at the frontier comes first.
fn open_groups(buffers: &[Buffer], direction: Direction) -> Vec<OpenGroup<'_>> {
    let mut open = Vec::with_capacity(buffers.len());
    for (index, buffer) in buffers.iter().enumerate() {
        if let Some(from) = &buffer.next {
            open.push(OpenGroup { group: buffer.group, index, from, buffer });
        }
    }
    open.sort_by_key(|group| rank(direction, group.from));
    open
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{Slot, Version};
    use std::collections::BTreeMap;

    const MIB: usize = 1024 * 1024;

    /// A keyspace whose keys are the numbers below `keys`.
    struct Keyspace {
        keys: u64,
        groups: u64,
        value: Bytes,
        /// Number of consecutive keys that share a slot.
        run: u64,
        /// Keys below this one are deleted.
        deleted: u64,
        /// Slots below this one have each gone to a child.
        split_off: u16,
        /// The keys descend with their numbers in a reverse scan.
        direction: Direction,
    }

    #[derive(Debug, Default)]
    struct Cost {
        rows: u64,
        reads: u64,
        rounds: u64,
        most_buffered: usize,
    }

    fn keyspace(keys: u64, groups: u64, value_bytes: usize) -> Keyspace {
        Keyspace {
            keys,
            groups,
            value: vec![0; value_bytes].into(),
            run: 1,
            deleted: 0,
            split_off: 0,
            direction: Direction::Forward,
        }
    }

    impl Keyspace {
        fn key(&self, number: u64) -> Bytes {
            let number = if self.direction == Direction::Forward { number } else { !number };
            number.to_be_bytes().to_vec().into()
        }

        fn slot(&self, number: u64) -> Slot {
            let mixed = (number / self.run).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            Slot(((mixed ^ (mixed >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93) >> 54) as u16)
        }

        fn slots(&self) -> impl Iterator<Item = (GroupId, SlotSet)> {
            let mut groups = BTreeMap::<_, SlotSet>::new();
            for slot in 0..1024 {
                let group =
                    if slot < self.split_off { self.groups + u64::from(slot) } else { u64::from(slot) % self.groups };
                groups.entry(GroupId(1 + group)).or_default().insert(Slot(slot));
            }
            groups.into_iter()
        }

        /// Responds like a shard-node that examines at most 100 deleted keys per read.
        fn read(&self, read: &Read, slots: SlotSet) -> (Vec<Row>, Option<Bytes>) {
            let start = read.from.first_chunk().map_or(0, |key| u64::from_be_bytes(*key));
            let start = if self.direction == Direction::Forward || read.from.is_empty() { start } else { !start };
            let numbers = (start..self.keys).filter(|number| slots.contains(self.slot(*number)));
            let mut rows = Vec::new();
            for (examined, number) in numbers.enumerate() {
                let is_large = (rows.len() + 1) * (8 + self.value.len()) > read.max_bytes as usize;
                let is_full =
                    rows.len() == read.limit as usize || (is_large && (read.has_hard_limit || number != start));
                if examined - rows.len() == 100 || (is_full && number >= self.deleted) {
                    return (rows, Some(self.direction.before(&self.key(number))));
                }
                let value = VersionedValue { value: self.value.clone(), version: Version(1), expires_at_ms: 0 };
                rows.extend((number >= self.deleted).then(|| (self.key(number), RowValues::Ordered(value))));
            }
            (rows, None)
        }

        /// Scans up to `limit` rows and checks them. So many `splits` precede each round.
        fn scan(&mut self, limit: u64, splits: u16) -> Cost {
            let (mut merge, mut cost, mut keys) =
                (Merge::new(&KeyRange::default(), self.direction, limit), Cost::default(), Vec::new());
            merge.assign(self.slots());
            while !merge.is_finished() {
                let mut page = Page::new(1_024);
                merge.fill(&mut page);
                assert!(page.bytes <= PAGE_BYTES && page.rows.len() <= 1_024);
                keys.extend(page.rows.iter().map(|row| row.key.clone()));
                if page.is_full || merge.is_finished() {
                    continue;
                }
                if splits > 0 {
                    self.split_off = (self.split_off + splits).min(1024);
                    merge.assign(self.slots());
                }
                cost.rounds += 1;
                for read in merge.plan() {
                    let (rows, next) = self.read(&read, merge.slots(&read));
                    cost.reads += 1;
                    cost.rows += rows.len() as u64;
                    merge.add(&read, rows, next);
                }
                cost.most_buffered = cost.most_buffered.max(merge.buffered_bytes());
            }
            let expected = (self.deleted..self.keys).take(limit as usize).map(|number| self.key(number));
            assert!(keys.into_iter().eq(expected), "rows are missing, repeated or out of order");
            cost
        }
    }

    #[test]
    fn a_long_scan_reads_each_row_once_within_its_memory() {
        for (keys, value_bytes) in [(10_000, 10), (3_000, 20_000), (400, MIB)] {
            for (groups, run) in [(1, 1), (2, 1), (127, 1), (127, 50)] {
                let mut keyspace = keyspace(keys, groups, value_bytes);
                keyspace.run = run;
                let cost = keyspace.scan(u64::MAX, 0);
                assert_eq!(cost.rows, keys);
                assert!(cost.most_buffered <= 21 * MIB, "{groups} groups: {cost:?}");
                assert!(cost.rounds <= 400, "{groups} groups: {cost:?}");
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_scan_of_1024_groups_stays_within_its_memory_and_fills_its_first_page_soon() {
        for (keys, value_bytes) in [(2_000, 20_000), (200, MIB)] {
            let cost = keyspace(keys, 1_024, value_bytes).scan(u64::MAX, 0);
            assert!(cost.rows == keys && cost.most_buffered <= 21 * MIB, "{cost:?}");
        }

        let keyspace = keyspace(10_000, 1_024, 10);
        let mut merge = Merge::new(&KeyRange::default(), Direction::Forward, u64::MAX);
        merge.assign(keyspace.slots());
        let mut page = Page::new(usize::MAX);
        for _ in 0..3 {
            for read in merge.plan() {
                let (rows, next) = keyspace.read(&read, merge.slots(&read));
                merge.add(&read, rows, next);
            }
            merge.fill(&mut page);
        }
        assert!(page.is_ready(), "{} rows", page.rows.len());
    }

    #[test]
    fn the_rounds_of_a_long_scan_hardly_depend_on_the_number_of_groups() {
        let rounds = [8, 128, 1_000].map(|groups| keyspace(8_000, groups, 200).scan(u64::MAX, 0).rounds);
        assert!(2 * rounds[1] <= 3 * rounds[0] && rounds[2] <= 3 * rounds[0], "{rounds:?}");
    }

    #[test]
    fn a_round_returns_half_a_megabyte_even_if_each_group_has_room_for_few_rows() {
        for groups in [128, 1_000] {
            let cost = keyspace(2_000, groups, 20_000).scan(u64::MAX, 0);
            assert!(cost.rows * 20_000 / cost.rounds >= 500_000, "{groups} groups: {cost:?}");
        }
    }

    #[test]
    fn a_late_round_reads_few_rows_and_no_row_again_that_was_too_large() {
        let keyspace = keyspace(0, 1_000, 0);
        let mut merge = Merge::new(&KeyRange::default(), Direction::Forward, u64::MAX);
        merge.assign(keyspace.slots());
        merge.rows_returned = 1_000_000;
        for groups in [1_000, 1_000, 1] {
            let reads = merge.plan();
            assert_eq!(reads.len(), groups);
            assert!(reads.iter().map(|read| read.limit).sum::<u32>() < 20_000);
            reads.iter().for_each(|read| merge.add(read, Vec::new(), Some(keyspace.key(read.group.0))));
        }
    }

    #[test]
    fn a_short_scan_reads_little_more_than_it_returns() {
        for (limit, value_bytes, most) in [(1, MIB, 1), (10, 20_000, 20), (10, 10, 64 + 20), (1_000, 10, 1_400)] {
            let cost = keyspace(10_000, 64, value_bytes).scan(limit, 0);
            assert!(cost.rows <= most && cost.rounds <= 20, "limit {limit}: {cost:?}");
        }
    }

    #[test]
    fn most_short_scans_need_one_round() {
        let scan = |deleted| Keyspace { deleted, ..keyspace(1_000, 8, 100) }.scan(50, 0).rounds;
        let rounds: u64 = (0..500).step_by(5).map(scan).sum();
        // With one standard deviation, 73 of these scans need further rounds.
        assert!(rounds <= 140, "100 scans took {rounds} rounds");
    }

    #[test]
    fn a_short_scan_of_many_groups_rarely_reads_a_group_twice() {
        let scan = |deleted| Keyspace { deleted, ..keyspace(2_000, 64, 100) }.scan(50, 0).reads;
        let reads: u64 = (0..1_000).step_by(50).map(scan).sum();
        assert!(reads <= 20 * 65, "20 scans took {reads} reads");
    }

    #[test]
    fn a_reverse_scan_reads_as_much_as_a_forward_scan() {
        for (value_bytes, limit, splits) in [(10, u64::MAX, 0), (10, 10, 0), (20_000, u64::MAX, 1), (MIB, 40, 16)] {
            let [forward, reverse] = [Direction::Forward, Direction::Reverse].map(|direction| {
                let cost = Keyspace { direction, deleted: 900, ..keyspace(3_000, 8, value_bytes) }.scan(limit, splits);
                (cost.rows, cost.rounds)
            });
            assert_eq!(forward, reverse);
        }
    }

    #[test]
    fn a_scan_continues_after_empty_responses() {
        let mut keyspace = keyspace(6_000, 8, 10);
        keyspace.deleted = 5_000;
        assert_eq!(keyspace.scan(u64::MAX, 0).rows, 1_000);
    }

    #[test]
    fn a_split_repeats_only_the_buffer_of_its_parent() {
        let cost = keyspace(5_000, 64, 20_000).scan(u64::MAX, 1);
        assert!(cost.rows > 5_000 && cost.rows <= 5_000 + 16 * cost.rounds, "{cost:?}");
        keyspace(300, 8, MIB).scan(u64::MAX, 16);
    }
}
