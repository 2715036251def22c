//! The data set of the demo: the Unicode character table, embedded in the binary.

use crate::exit::CliError;
use crate::records::{Format, KeyValueRecord, RecordReader};
use std::io::Cursor;

static CHARACTERS: &[u8] = include_bytes!("../../data/unicode/characters.tsv.gz");

/// Returns all records in file order.
pub(super) fn records() -> Result<Vec<KeyValueRecord>, CliError> {
    let broken = |why: String| CliError::file("cannot read the embedded data set", why);
    let reader = RecordReader::open(Cursor::new(CHARACTERS), Some(Format::Tsv)).map_err(|e| broken(e.to_string()))?;
    reader.map(|line| line.map_err(|e| broken(e.to_string()))?.map_err(|e| broken(e.to_string()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_set_has_many_records_with_distinct_keys() {
        let records = records().unwrap();
        let keys: std::collections::BTreeSet<_> = records.iter().map(|record| &record.key).collect();
        assert_eq!(keys.len(), records.len());
        assert!(keys.len() > 30_000);
    }
}
