//! The order in which a restore writes the records of a keyspace.
//!
//! Several groups take turns, so that each batch spreads over several nodes. A large log entry would delay other
//! writes. The order depends only on the manifest. One number therefore says how far a restore has come.
//!
//! For example, group A has 4 records and group B has 2. With two rounds, they are restored in this order:
//!
//! ```text
//! round     1         2
//! record    A1 A2 B1  A3 A4 B2
//! position  1  2  3   4  5  6
//! ```

use super::KeyValueRecord;
use super::manifest::GroupEntry;
use super::reader::GroupRecords;
use super::storage::Directory;
use anyhow::bail;

/// Identifies the order. Raise it with any change, because the positions of unfinished restores then mean nothing.
pub const VERSION: u32 = 2;
/// Number of groups that take turns. Each needs a read buffer.
const GROUPS_AT_ONCE: usize = 8;
/// Average size of the keys and values of one turn.
const TURN_BYTES: u64 = 32 * 1024;

/// Passes the records after the position `resume_after` to `visit`, until it returns false. Positions start at 1.
pub fn read(
    directory: &Directory,
    groups: &[GroupEntry],
    resume_after: u64,
    mut visit: impl FnMut(u64, KeyValueRecord) -> bool,
) -> anyhow::Result<()> {
    let mut position = 0;
    for groups in groups.chunks(GROUPS_AT_ONCE) {
        let mut readers = GroupRecords::of_groups(directory, groups);
        let mut to_skip = [0; GROUPS_AT_ONCE];
        for Turn { group, records } in turns(groups) {
            // Only count the restored records at first, so that the reader can later skip whole files.
            let restored = records.min(resume_after.saturating_sub(position));
            to_skip[group] += restored;
            position += restored;
            if restored == records {
                continue;
            }

            let reader = &mut readers[group];
            if to_skip[group] > 0 {
                reader.skip_first(to_skip[group])?;
                to_skip[group] = 0;
            }

            for _ in restored..records {
                let Some(record) = reader.next_record()? else {
                    bail!("group {} has fewer records than the manifest lists", groups[group].id);
                };
                position += 1;
                if !visit(position, record) {
                    return Ok(());
                }
            }
        }
    }
    Ok(())
}

/// Consecutive records of one group.
struct Turn {
    /// Index among the groups that take turns.
    group: usize,
    records: u64,
}

/// Returns the turns in order. Each group has one turn per round, so all groups end at about the same time.
fn turns(groups: &[GroupEntry]) -> impl Iterator<Item = Turn> {
    let rounds = groups.iter().map(|group| group.bytes / TURN_BYTES).max().unwrap_or(0) + 1;
    (0..rounds).flat_map(move |round| {
        groups.iter().enumerate().map(move |(group, entry)| {
            let per_turn = entry.keys.div_ceil(rounds);
            let remaining = entry.keys.saturating_sub(round.saturating_mul(per_turn));
            Turn { group, records: per_turn.min(remaining) }
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::local::LocalDirectory;
    use crate::backup::writer::GroupWriter;
    use std::collections::BTreeSet;

    #[test]
    fn reading_continues_at_every_position_and_opens_no_finished_file() {
        let folder = tempfile::tempdir().unwrap();
        let directory = LocalDirectory::at(folder.path());
        let group = |id: u64| {
            let mut writer = GroupWriter::with_blocks(&directory, id, 30, 40);
            for number in 0..id {
                let key = format!("{id}/{number}").into();
                writer.add(&KeyValueRecord { key, value: "v".into(), expires_at_ms: 0 }).unwrap();
            }
            let files = writer.finish().unwrap();
            GroupEntry {
                id,
                epoch: 0,
                index: 0,
                time_ms: 0,
                keys: id,
                bytes: 2 * TURN_BYTES,
                highest_version: 0,
                files,
            }
        };
        let groups = Vec::from_iter((0..10).map(group));
        let after = |done| {
            let mut found = Vec::new();
            let visit = |position, record: KeyValueRecord| {
                found.push((position, record.key));
                true
            };
            read(&directory, &groups, done, visit).map(|()| found).unwrap()
        };
        let all = after(0);
        assert_eq!(BTreeSet::from_iter(all.iter().map(|(_, key)| key)).len(), 45);
        for done in 0..=45 {
            assert_eq!(after(done), all[done as usize..]);
        }
        directory.remove(groups[1..].iter().map(|group| group.files[0].name.clone()).collect()).unwrap();
        assert_eq!(after(40), all[40..]);
    }
}
