//! The journal: a write-ahead log of the batches since the last finished checkpoint. It alternates between two files.
//!
//! **Files.** The journal writes batches to one file until a checkpoint begins. It then syncs that file and continues
//! at the start of the other file, whose batches are all in the tables. The files grow in zero-filled steps, and shrink
//! only when the writes have slowed down. Most batches therefore overwrite existing blocks. The fsync of such a batch
//! changes no file system metadata, and takes half as long as the fsync of an append.
//!
//! **Frames.** Each batch is stored as a frame: a header followed by the batch's changes. The header has the batch's
//! number, the number of the last synced batch, and checksums. Frames left over from an earlier use of the file have
//! lower numbers and are ignored. An end marker follows the last frame of a file: a header with the number 0, which the
//! next frame overwrites.
//!
//! ```text
//! file:   | frame | frame | ... | end marker | zeros or old frames |
//! frame:  | magic | number | last synced number | length | checksum of changes | checksum of header | changes |
//! ```
//!
//! **Recovery.** Recovery starts at the first batch after the checkpoint, and reads as long as the frames are intact
//! and their numbers have no gap. L is the number of the last batch read. S is the highest synced batch number in the
//! [`Watermark`] file or in any header in the unread parts of the journal files.
//!
//! - If `L >= S`, the data after batch L is not known to be synced. It is dropped.
//! - If `L < S`, acknowledged data is missing. Opening the store fails until a [salvage](super::salvage()).
//!
//! **Dropped tails.** After a power loss, the watermark can be outdated. Damage to the last synced batch then looks
//! like a torn write. Recovery therefore reports every tail that it drops, and the replicas compare their logs with
//! those of their peers before they vote. The end marker tells an unreadable header from the end of the journal.
//!
//! Checksums include a random tag of the store, so a stored value cannot imitate a frame.

#[cfg(feature = "simulation")]
pub(super) mod fuzz;

use super::batch::Batch;
use super::directory::{Directory, FileContent};
use super::error::StorageError;
use super::os::{File, OpenMode, os, scaled};
use super::record::checksum;
use super::space::Space;
use super::watermark::Watermark;
use crate::watermark;
use bytes::{Buf, BufMut, Bytes};
use fulcrum_types::KeyRange;
use fulcrum_types::codec::{self, Malformed};
use std::io;
use std::path::Path;

pub(super) const FILES: [&str; 2] = ["journal-0", "journal-1"];
/// The first batch after the checkpoint can be in either file, and later batches may continue in the other file.
const READ_ORDER: [usize; 3] = [0, 1, 0];
/// Magic bytes at the start of every frame header. They let recovery find the headers that follow damaged bytes.
const MAGIC: &[u8; 8] = b"\xF7fulcrum";
const HEADER_BYTES: usize = MAGIC.len() + 3 * size_of::<u64>() + 2 * CHECKSUM_BYTES;
const CHECKSUM_BYTES: usize = size_of::<u32>();
/// A small frame grows a file to a multiple of this many bytes.
const GROWTH_BYTES: u64 = 128 * 1024;
/// The frame buffer shrinks to this many bytes after a larger batch.
const BUFFER_BYTES: usize = 2 * 1024 * 1024;
/// A file keeps at least this many bytes when it is reused.
const KEPT_BYTES: u64 = 1024 * 1024;
/// A file shrinks by this many bytes in one step.
const SHRINK_BYTES: u64 = 256 * 1024;
/// The tag of a cleared range is this number plus its space.
const CLEAR_TAG: u8 = 0x80;

/// The files of the journal, and the position for the next batch.
pub(super) struct Journal {
    files: [JournalFile; 2],
    /// Index of the file to which batches are currently appended.
    active: usize,
    /// Offset of the next frame in the active file.
    end: u64,
    /// The value of `end` at the last sync.
    synced_end: u64,
    /// Number of the last batch.
    last: u64,
    /// Number of the last batch known to be synced.
    synced: Watermark,
    /// See [`Directory::tag`].
    tag: u64,
    /// The buffer in which each frame is built.
    frame: Vec<u8>,
    /// Changes that the next frame holds before those of its batch. See [`Journal::resume`].
    carried: Option<Batch>,
    /// The system call that syncs batches. See [`Journal::use_plain_fsync`].
    sync_file: fn(&File) -> io::Result<()>,
}

struct JournalFile {
    file: File,
    length: u64,
    /// The length down to which the file may shrink. It covers the current frames and their end marker.
    kept_length: u64,
    /// Whether the start could not read a part of the file.
    has_bad_sectors: bool,
}

/// The result of reading the journal at startup.
pub(super) struct Recovery {
    /// The changes of the batches in the newest file.
    pub(super) changes: Batch,
    /// The changes in the other file, and the number of their last batch, if their checkpoint had not finished.
    pub(super) earlier: Option<(Batch, u64)>,
    /// Whether unreadable data follows the last batch. It can be a torn write, or an acknowledged batch with damage.
    pub(super) has_dropped_tail: bool,
    /// The reopened journal. Call [`Journal::clear`] or [`Journal::resume`] before the first append.
    pub(super) journal: Journal,
}

impl Journal {
    /// Reads the batches after batch `checkpointed`. Fails if a synced batch is missing.
    pub(super) fn recover(directory: &Directory, checkpointed: u64) -> Result<Recovery, StorageError> {
        let failed = |error| directory.io_error(error);
        let synced = Watermark::open(directory)?;
        let tag = directory.tag();
        let (first, first_bytes) = JournalFile::read(directory, FILES[0]).map_err(failed)?;
        let (second, second_bytes) = JournalFile::read(directory, FILES[1]).map_err(failed)?;
        let mut unread = [first_bytes, second_bytes];

        // A bad sector can hide batches together with the headers that prove them. It would also fail later appends.
        if let Some(file) = [&first, &second].iter().position(|file| file.has_bad_sectors) {
            return Err(directory.corrupt(&directory.file(FILES[file]), "the disk cannot read a part of it".into()));
        }

        // Replay the frames in the order of their numbers. A change of the file shows that a checkpoint had begun.
        let mut changes = Batch::default();
        let mut earlier = None;
        let mut last = checkpointed;
        let mut newest_file = 0;
        for (file, payload) in take_frames(&mut unread, checkpointed, tag) {
            if file != newest_file && last > checkpointed {
                earlier = Some((std::mem::take(&mut changes), last));
            }
            decode(payload, &mut changes).map_err(|_| directory.undecodable(FILES[file]))?;
            last += 1;
            newest_file = file;
        }

        // The watermark or a later header can prove that an unreadable batch was acknowledged.
        let unread_headers = unread.iter().flat_map(|bytes| headers_in(bytes, tag));
        let required = unread_headers.map(|header| header.synced).fold(synced.through(), u64::max);
        if last < required {
            let reason = format!("batches up to {required} were synced, but batch {} is unreadable", last + 1);
            return Err(directory.corrupt(&directory.file(FILES[newest_file]), reason));
        }

        let ends_cleanly = |file: &JournalFile, rest: &Bytes| file.length == 0 || ends_after(rest, last, tag);
        let has_dropped_tail = !ends_cleanly(&first, &unread[0]) || !ends_cleanly(&second, &unread[1]);

        // The files may be new.
        directory.sync().map_err(failed)?;
        let files = [first, second];
        let end = files[newest_file].length - unread[newest_file].len() as u64;
        let journal = Journal {
            files,
            active: newest_file,
            end,
            synced_end: end,
            last,
            synced,
            tag,
            frame: Vec::new(),
            carried: None,
            sync_file: |file| file.sync_data(),
        };
        Ok(Recovery { changes, earlier, has_dropped_tail, journal })
    }

    /// Checks that the readable batches after batch `checkpointed` decode. Writes nothing, and leaves damage to
    /// [`Journal::recover`].
    pub(super) fn inspect(directory: &Directory, checkpointed: u64) -> Result<(), StorageError> {
        let mut unread = FILES.map(|name| Bytes::from(os().read(&directory.file(name)).unwrap_or_default()));
        for (file, payload) in take_frames(&mut unread, checkpointed, directory.tag()) {
            decode(payload, &mut Batch::default()).map_err(|_| directory.undecodable(FILES[file]))?;
        }
        Ok(())
    }

    /// Moves everything after the last readable batch into `folder`, and appends `record` as the next batch.
    pub(super) fn cut_at_damage(
        directory: &Directory,
        checkpointed: u64,
        record: &Batch,
        folder: &Path,
    ) -> Result<(), StorageError> {
        let failed = |error| directory.io_error(error);
        let tag = directory.tag();
        // The cut removes the headers that prove the loss. Recovery must keep failing until `record` is durable.
        Watermark::open(directory)?.raise_durably(u64::MAX).map_err(failed)?;

        // Find the last readable batch, as the recovery does.
        let (first, first_bytes) = JournalFile::read(directory, FILES[0]).map_err(failed)?;
        let (second, second_bytes) = JournalFile::read(directory, FILES[1]).map_err(failed)?;
        let mut files = [first, second];
        let mut unread = [first_bytes, second_bytes];
        let frames = take_frames(&mut unread, checkpointed, tag);
        let last = checkpointed + frames.len() as u64;
        let newest_file = frames.last().map_or(0, |(file, _)| *file);

        // Keep the unreadable rest of both files for the operator.
        for ((file, rest), name) in files.iter_mut().zip(&unread).zip(FILES) {
            file.move_end(rest, folder, name).map_err(failed)?;
        }

        // The frame has no end marker, so recovery also reports a dropped tail.
        let mut frame = Vec::new();
        encode_frame(&mut frame, [record], last + 1, last, tag);
        let JournalFile { file, length, .. } = &files[newest_file];
        file.write_all_at(&frame, *length).map_err(failed)?;
        file.sync_all().map_err(failed)?;
        directory.sync().map_err(failed)?;

        // The record is durable, so the next recovery may succeed.
        os().remove(&directory.file(watermark::NAME)).map_err(failed)?;
        directory.sync().map_err(failed)
    }

    /// Number of the last batch.
    pub(super) fn last(&self) -> u64 {
        self.last
    }

    /// Size of the larger file, in bytes.
    pub(super) fn largest_file_bytes(&self) -> u64 {
        self.files[0].length.max(self.files[1].length)
    }

    /// Syncs both files.
    pub(super) fn sync_all(&mut self) -> io::Result<()> {
        self.files.iter().try_for_each(|file| file.file.sync_data())?;
        self.synced.raise(self.last)
    }

    /// Empties both files after recovery. Otherwise, a later recovery could mistake an old intact frame that follows a
    /// torn frame for a new batch with the same number.
    pub(super) fn clear(&mut self) -> io::Result<()> {
        self.active = 0;
        self.end = 0;
        self.synced_end = 0;
        for JournalFile { file, length, .. } in self.files.iter_mut().filter(|file| file.length > 0) {
            file.set_len(0)?;
            *length = 0;
        }
        // Also sync a file that is already empty. An earlier process may have crashed before it synced the truncation.
        self.files.iter().try_for_each(|file| file.file.sync_all())
    }

    /// Prepares to continue behind the recovered batches. It needs no disk space.
    ///
    /// `tail_record` is the record of a dropped tail, if there is one. The tail is removed for the same reason as in
    /// [`Journal::clear`], and so is the end marker. Each recovery thus reports a dropped tail until the next frame,
    /// which holds the record, is durable.
    pub(super) fn resume(&mut self, tail_record: Option<Batch>, is_other_file_needed: bool) -> io::Result<()> {
        if tail_record.is_none() {
            return Ok(());
        }
        self.carried = tail_record;

        // An empty file would count as intact.
        self.files[self.active].truncate(self.end.max(1))?;
        if is_other_file_needed {
            return Ok(());
        }
        self.files[1 - self.active].truncate(0)
    }

    /// Passes a batch to the operating system. The call may be repeated if the disk was full.
    pub(super) fn append(&mut self, batch: &Batch) -> io::Result<()> {
        let batches = self.carried.iter().chain([batch]);
        encode_frame(&mut self.frame, batches, self.last + 1, self.synced.through(), self.tag);

        // The same write adds the end marker, and the zeros by which the file grows.
        let JournalFile { file, length, kept_length, .. } = &mut self.files[self.active];
        let end = self.end + self.frame.len() as u64;
        let mut marker = [0; HEADER_BYTES];
        Header::default().write(&mut marker, self.tag);
        self.frame.extend_from_slice(&marker);
        let written = end + HEADER_BYTES as u64;
        let padded = written.next_multiple_of(scaled(GROWTH_BYTES));
        *kept_length = padded.max(*kept_length);
        // After a large frame, the next one would probably grow the file again.
        let is_small = (self.frame.len() as u64) < scaled(GROWTH_BYTES) / 2;
        if written > *length && is_small {
            self.frame.put_bytes(0, (padded - written) as usize);
        }

        // Advance only after the write, so that the caller can repeat it.
        file.write_all_at(&self.frame, self.end)?;
        *length = (*length).max(self.end + self.frame.len() as u64);
        self.end = end;
        self.last += 1;
        self.carried = None;
        Ok(())
    }

    /// Size of the frames that the next sync must write.
    pub(super) fn unsynced_bytes(&self) -> u64 {
        self.end - self.synced_end
    }

    /// Syncs with `fsync` from now on. On macOS, the batches then do not survive a power loss.
    ///
    /// The standard library uses `F_FULLFSYNC` there, which flushes the cache of the whole drive. The nodes of the demo
    /// and the lab would wait for each other's flushes, which would hide the differences between the modes.
    pub(super) fn use_plain_fsync(&mut self) {
        self.sync_file = |file| file.plain_fsync();
    }

    /// Makes all batches durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        (self.sync_file)(&self.files[self.active].file)?;
        self.synced_end = self.end;
        self.synced.raise(self.last)
    }

    /// Makes all batches durable and switches to the other journal file. The other file is overwritten, so all its
    /// batches must already be in the tables.
    pub(super) fn switch(&mut self) -> io::Result<()> {
        self.sync()?;
        let needed_bytes = (2 * self.end).max(scaled(KEPT_BYTES)).next_multiple_of(scaled(GROWTH_BYTES));
        self.active = 1 - self.active;
        self.end = 0;
        self.synced_end = 0;

        // Return disk space if the writes have slowed down.
        let JournalFile { length, kept_length, .. } = &mut self.files[self.active];
        *kept_length = if *length > 2 * needed_bytes { needed_bytes } else { *length };
        Ok(())
    }

    /// Whether [`Journal::shrink`] has space to free.
    pub(super) fn is_oversized(&self) -> bool {
        self.files.iter().any(JournalFile::is_oversized)
    }

    /// Frees a small part of the unused space. A file system can need hundreds of milliseconds to discard a whole file,
    /// and all writes would wait for that.
    pub(super) fn shrink(&mut self) -> io::Result<()> {
        let Some(oversized) = self.files.iter_mut().find(|file| file.is_oversized()) else { return Ok(()) };
        let length = oversized.length.saturating_sub(scaled(SHRINK_BYTES)).max(oversized.kept_length);
        oversized.file.set_len(length)?;
        oversized.length = length;
        Ok(())
    }

    /// Makes all batches and the watermark durable.
    pub(super) fn close(mut self) -> io::Result<()> {
        self.sync()?;
        self.synced.raise_durably(self.last)
    }
}

impl JournalFile {
    /// Opens or creates a file, and returns its content.
    fn read(directory: &Directory, name: &str) -> io::Result<(Self, Bytes)> {
        let file = os().open(&directory.file(name), OpenMode::Create)?;
        let FileContent { bytes, has_bad_sectors } = directory.read_despite_bad_sectors(&file)?;
        let length = bytes.len() as u64;
        Ok((JournalFile { file, length, kept_length: length, has_bad_sectors }, bytes.into()))
    }

    fn is_oversized(&self) -> bool {
        self.length > self.kept_length
    }

    /// Copies `end`, the last bytes of this file, to a new file in `folder`. Then removes them here.
    fn move_end(&mut self, end: &[u8], folder: &Path, name: &str) -> io::Result<()> {
        let copy = os().open(&folder.join(name), OpenMode::Create)?;
        copy.write_all_at(end, 0)?;
        copy.sync_all()?;
        os().sync_folder(folder)?;

        self.length -= end.len() as u64;
        self.file.set_len(self.length)?;
        self.file.sync_all()
    }

    fn truncate(&mut self, length: u64) -> io::Result<()> {
        self.file.set_len(length)?;
        self.length = length;
        self.file.sync_all()
    }
}

/// The header of a frame. The default value is the end marker.
#[derive(Default)]
struct Header {
    number: u64,
    /// Number of the last batch known to be synced when this one was written.
    synced: u64,
    /// Size of the changes in bytes.
    length: u64,
    payload_checksum: u32,
}

impl Header {
    fn write(&self, head: &mut [u8], tag: u64) {
        let (content, stored) = head.split_at_mut(HEADER_BYTES - CHECKSUM_BYTES);
        let mut fields = &mut *content;
        fields.put_slice(MAGIC);
        fields.put_u64(self.number);
        fields.put_u64(self.synced);
        fields.put_u64(self.length);
        fields.put_u32(self.payload_checksum);
        stored.copy_from_slice(&checksum(tag, content).to_be_bytes());
    }

    /// Reads the header at the start of `bytes`, if it is whole and belongs to this store.
    fn read(bytes: &[u8], tag: u64) -> Option<Self> {
        let (content, stored) = bytes.get(..HEADER_BYTES)?.split_at(HEADER_BYTES - CHECKSUM_BYTES);
        let mut fields = content.strip_prefix(MAGIC)?;
        if checksum(tag, content).to_be_bytes() != stored {
            return None;
        }

        Some(Header {
            number: fields.get_u64(),
            synced: fields.get_u64(),
            length: fields.get_u64(),
            payload_checksum: fields.get_u32(),
        })
    }
}

/// Replaces the content of `frame` with the frame of batch `number`. `synced` is the last batch known to be synced.
fn encode_frame<'a>(
    frame: &mut Vec<u8>,
    batches: impl IntoIterator<Item = &'a Batch>,
    number: u64,
    synced: u64,
    tag: u64,
) {
    // The header has the checksum of the changes, so it is filled in last.
    frame.clear();
    frame.shrink_to(BUFFER_BYTES);
    frame.resize(HEADER_BYTES, 0);
    for batch in batches {
        encode(batch, frame);
    }

    let (head, payload) = frame.split_at_mut(HEADER_BYTES);
    let header = Header { number, synced, length: payload.len() as u64, payload_checksum: checksum(tag, payload) };
    header.write(head, tag);
}

/// Removes the frame at the start of `bytes` and returns its encoded changes. Returns `None` unless the frame is intact
/// and has batch number `number`.
fn take_frame(bytes: &mut Bytes, number: u64, tag: u64) -> Option<Bytes> {
    let header = Header::read(bytes, tag)?;
    if header.number != number {
        return None;
    }

    let end = HEADER_BYTES.checked_add(usize::try_from(header.length).ok()?)?;
    if checksum(tag, bytes.get(HEADER_BYTES..end)?) != header.payload_checksum {
        return None;
    }
    Some(bytes.split_to(end).slice(HEADER_BYTES..))
}

/// Takes the readable batches after batch `checkpointed` from both files. Returns their files and payloads, in order.
fn take_frames(unread: &mut [Bytes; 2], checkpointed: u64, tag: u64) -> Vec<(usize, Bytes)> {
    let mut frames = Vec::new();
    for file in READ_ORDER {
        while let Some(payload) = take_frame(&mut unread[file], checkpointed + 1 + frames.len() as u64, tag) {
            frames.push((file, payload));
        }
    }
    frames
}

/// Whether the unread `rest` of a file holds no trace of a batch after batch `last`. It then begins with an end marker
/// or an older frame.
fn ends_after(rest: &[u8], last: u64, tag: u64) -> bool {
    Header::read(rest, tag).is_some() && headers_in(rest, tag).all(|header| header.number <= last)
}

/// Returns all valid frame headers in `bytes`, at any offset.
fn headers_in(bytes: &[u8], tag: u64) -> impl Iterator<Item = Header> {
    let starts = memchr::memmem::find_iter(bytes, MAGIC);
    starts.filter_map(move |start| Header::read(&bytes[start..], tag))
}

/// Encodes each change as a tag byte, the key and the value. The tag is `2 * space`, plus 1 if the change has a value.
/// The cleared ranges come first, each with its start and end.
fn encode(batch: &Batch, frame: &mut Vec<u8>) {
    for (space, range) in batch.clears() {
        frame.put_u8(CLEAR_TAG + space as u8);
        codec::put_bytes(frame, &range.start);
        codec::put_bytes(frame, &range.end);
    }

    for (space, key, value) in batch.changes() {
        frame.put_u8(2 * space as u8 + u8::from(value.is_some()));
        codec::put_bytes(frame, &key);
        if let Some(value) = value {
            codec::put_bytes(frame, value);
        }
    }
}

/// Adds the changes of a frame to `changes`. See [`encode`] for the format.
fn decode(mut payload: Bytes, changes: &mut Batch) -> Result<(), Malformed> {
    while !payload.is_empty() {
        let tag: u8 = codec::take(&mut payload)?;
        let is_clear = tag >= CLEAR_TAG;
        let space_number = if is_clear { tag - CLEAR_TAG } else { tag / 2 };
        let space = *Space::ALL.get(usize::from(space_number)).ok_or(Malformed::Invalid)?;
        let key = codec::take_bytes(&mut payload)?;

        if is_clear {
            // The tables keep these keys, so they must not share the buffer of the whole journal.
            let start = Bytes::copy_from_slice(&key);
            let end = Bytes::copy_from_slice(&codec::take_bytes(&mut payload)?);
            changes.clear(space, KeyRange { start, end });
        } else {
            let has_value = tag % 2 == 1;
            let value = if has_value { Some(codec::take_bytes(&mut payload)?) } else { None };
            changes.set(space, key, value);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::simulated::on_new_machine;
    use crate::simulation::scale::engine;

    fn append_mib(journal: &mut Journal, mib: u64) {
        let mut batch = Batch::default();
        batch.set(Space::Log, vec![1; 16].into(), Some(vec![7; scaled(mib << 20) as usize].into()));
        journal.append(&batch).unwrap();
    }

    #[test]
    fn a_file_shrinks_in_small_steps_and_keeps_the_frames_that_it_receives_meanwhile() {
        on_new_machine(|| {
            let engine = engine(0);
            let mut journal = Journal::recover(engine.directory(), 0).unwrap().journal;
            journal.clear().unwrap();
            append_mib(&mut journal, 20);
            let length = |journal: &Journal| journal.files[0].file.length().unwrap();
            let before = length(&journal);

            journal.switch().unwrap();
            journal.switch().unwrap();
            journal.shrink().unwrap();
            assert_eq!(before - length(&journal), scaled(SHRINK_BYTES));

            append_mib(&mut journal, 5);
            journal.switch().unwrap();
            while journal.is_oversized() {
                journal.shrink().unwrap();
            }
            assert!(length(&journal) < scaled(6 << 20));
            let recovery = Journal::recover(engine.directory(), 1).unwrap();
            assert_eq!((recovery.journal.last(), recovery.has_dropped_tail), (2, false));
        });
    }
}
