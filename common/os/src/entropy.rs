//! The only source of randomness. It creates ids that must not repeat, such as boot ids and data ids. Do not use it for
//! keys or secrets.

use std::cell::Cell;
use std::hash::{BuildHasher, RandomState};
use std::io::Read;

thread_local! {
    static SOURCE: Cell<fn() -> u64> = const { Cell::new(|| from_system().unwrap_or_else(from_hasher)) };
}

/// Replaces the source of [`random_u64`] on this thread. Only a simulator calls this.
pub fn replace(source: fn() -> u64) {
    SOURCE.set(source);
}

/// Returns a random number other than 0, because most ids use 0 for "none".
#[must_use]
pub fn random_u64() -> u64 {
    loop {
        let value = SOURCE.get()();
        if value != 0 {
            return value;
        }
    }
}

fn from_system() -> Option<u64> {
    let mut bytes = [0; 8];
    std::fs::File::open("/dev/urandom").ok()?.read_exact(&mut bytes).ok()?;
    Some(u64::from_le_bytes(bytes))
}

/// Fallback if `/dev/urandom` is missing. The standard library seeds its hash maps from the system once per thread and
/// changes the seed for every map. Hashing the process id and thread id makes the values differ between processes and
/// threads.
fn from_hasher() -> u64 {
    RandomState::new().hash_one((std::process::id(), std::thread::current().id()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_numbers_differ() {
        let drawn: std::collections::BTreeSet<u64> = (0..100).map(|_| random_u64()).collect();
        assert_eq!(drawn.len(), 100);
        let drawn: std::collections::BTreeSet<u64> = (0..100).map(|_| from_hasher()).collect();
        assert_eq!(drawn.len(), 100);
    }
}
