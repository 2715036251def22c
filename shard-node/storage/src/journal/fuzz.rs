//! The entry point for fuzzing the journal. It adds valid checksums, which would otherwise hide the decoders.

use super::*;

const TAG: u64 = 1;

/// Reads `input` as the changes of a frame, and as a whole file. Returns whether the changes are valid.
pub fn read_journal(input: &[u8]) -> bool {
    // The first bytes also serve as the length in a header, and a second frame has the true length.
    let claimed_length = input.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    let [claimed, mut file] = [claimed_length, input.len() as u64].map(|length| {
        let mut file = [&[0; HEADER_BYTES], input].concat();
        let header = Header { number: 1, synced: 0, length, payload_checksum: checksum(TAG, input) };
        header.write(&mut file[..HEADER_BYTES], TAG);
        Bytes::from(file)
    });
    take_frame(&mut claimed.clone(), 1, TAG);
    assert!(!ends_after(&claimed, 0, TAG));

    let mut changes = Batch::default();
    let payload = take_frame(&mut file, 1, TAG).expect("the frame is intact");
    if decode(payload, &mut changes).is_err() {
        return false;
    }

    // Writing the changes again must not alter them.
    let mut encoded = Vec::new();
    encode(&changes, &mut encoded);
    let mut again = Batch::default();
    decode(encoded.into(), &mut again).expect("the journal must read what it writes");
    assert!(changes.changes().eq(again.changes()));
    true
}

/// Returns a valid input of [`read_journal`].
pub fn journal_sample() -> Vec<u8> {
    let key = |text: &str| Bytes::from([&1_u64.to_be_bytes(), text.as_bytes()].concat());
    let mut batch = Batch::default();
    batch.clear(Space::Log, KeyRange::new(key("a"), key("m")));
    batch.set(Space::Log, key("b"), Some("entry".into()));
    batch.set(Space::State, key("a key that is too long to be stored inline"), None);

    let mut encoded = Vec::new();
    encode(&batch, &mut encoded);
    encoded
}
