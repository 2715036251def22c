//! Finds the header blocks in the output of an HTTP/2 server (RFC 9113, section 4.1).
//!
//! hyper adds the real date to each response, and sends it in full once per real second. A link therefore spends no
//! bandwidth on these blocks. Otherwise a seed would not replay.

const FRAME_HEAD_BYTES: usize = 9;
const HEADERS: u8 = 1;

/// The position in a sequence of frames.
#[derive(Default)]
pub(super) struct HeaderBlocks {
    head: Vec<u8>,
    payload_left: usize,
    is_in_block: bool,
}

impl HeaderBlocks {
    /// Returns how many of the next bytes belong to header blocks.
    pub(super) fn count_in(&mut self, mut data: &[u8]) -> usize {
        let mut count = 0;
        loop {
            let payload = self.payload_left.min(data.len());
            self.payload_left -= payload;
            if self.is_in_block {
                count += payload;
            }

            let Some((&byte, rest)) = data[payload..].split_first() else { return count };
            data = rest;
            self.head.push(byte);
            if self.head.len() == FRAME_HEAD_BYTES {
                self.payload_left = u32::from_be_bytes([0, self.head[0], self.head[1], self.head[2]]) as usize;
                // The first byte of TLS or text is never zero.
                self.is_in_block = self.head[0] == 0 && self.head[3] == HEADERS;
                self.head.clear();
            }
        }
    }
}
