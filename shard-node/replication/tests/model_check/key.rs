//! Keys of states. Two states with the same key behave in the same way, as far as the checked guarantees are concerned.
//!
//! A key is a hash of the debug output of a core. It leaves out what only affects speed or time, and reduces clock
//! readings to their age: otherwise, no two paths would ever lead to the same state.

/// Fields that do not affect which replica can lead, what is committed, or which replicas vote.
const IGNORED: [&str; 11] = [
    "changes",
    "failover_backoff",
    "next_read_of_configuration",
    "options",
    "pace",
    "slow_hand_overs",
    "staleness",
    "started",
    "time",
    "wall_ms",
    "walls",
];

/// Distance between the clocks of two nodes, in nanoseconds. A reading shows which node it comes from.
pub const CLOCK_BASE: u64 = 1 << 50;

/// The clock of the node that the text describes, and its last durable write.
#[derive(Clone, Copy)]
pub struct Moment {
    pub clock: u64,
    pub through: u64,
}

impl Moment {
    /// Reduces a number of this type to the part that affects behaviour.
    fn reduce(self, kind: &str, value: u64) -> u64 {
        match kind {
            "Mono" if value / CLOCK_BASE != self.clock / CLOCK_BASE => 0,
            "Mono" if value > self.clock => 1,
            "Mono" => match (self.clock - value) / 1_000_000 {
                0..=400 => 2,
                401..=1_300 => 3,
                _ => 4,
            },
            "WriteId" => value.saturating_sub(self.through),
            _ => value,
        }
    }
}

/// FNV-1a.
pub struct Hash(pub u64);

impl Hash {
    pub const NEW: Self = Self(0xcbf2_9ce4_8422_2325);

    pub fn add(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}

/// Hashes the debug output of a value.
pub fn key_of(text: &str, moment: Moment) -> u64 {
    let bytes = text.as_bytes();
    let mut hash = Hash::NEW;
    let (mut at, mut word) = (0, 0);
    while at < bytes.len() {
        match bytes[at] {
            b'a'..=b'z' | b'A'..=b'Z' | b'_' | b'0'..=b'9' => {
                at += 1;
                continue;
            }
            b':' if IGNORED.contains(&&text[word..at]) => at = end_of_value(bytes, at),
            b'(' if matches!(&text[word..at], "Mono" | "WriteId") => {
                let end = at + 1 + digits(&bytes[at + 1..]);
                let value = text[at + 1..end].parse().unwrap_or(0);
                hash.add(&moment.reduce(&text[word..at], value).to_le_bytes());
                at = end + 1;
            }
            _ => {
                at += 1;
                hash.add(&bytes[word..at]);
            }
        }
        word = at;
    }
    hash.add(&bytes[word..]);
    hash.0
}

fn digits(bytes: &[u8]) -> usize {
    bytes.iter().take_while(|b| b.is_ascii_digit()).count()
}

/// The end of the value of a field: the next comma or closing bracket on the same level.
fn end_of_value(bytes: &[u8], mut at: usize) -> usize {
    let mut depth = 0;
    while at < bytes.len() {
        match bytes[at] {
            b'(' | b'[' | b'{' => depth += 1,
            b')' | b']' | b'}' if depth == 0 => return at,
            b')' | b']' | b'}' => depth -= 1,
            b',' if depth == 0 => return at,
            _ => {}
        }
        at += 1;
    }
    at
}
