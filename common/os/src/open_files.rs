//! The process's limit on open files (`RLIMIT_NOFILE`), and how connections and storage share it.
//!
//! Every connection needs a descriptor, and so does every file of the storage engine. A node that cannot open one of
//! its files stops. Accepted connections therefore get only a part of the limit. The rest is a reserve for storage and
//! for outgoing connections. The limit applies to the process, so services in the same process share it.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::os::fd::AsRawFd;
use std::sync::OnceLock;

/// The reserve, which accepted connections cannot use, has this many descriptors unless that exceeds half of the limit.
const RESERVE_MIN: u64 = 4096;
/// Maximum number of reserved descriptors for everything except table files.
const OTHER_FILES_MAX: u64 = 2048;
/// The soft limit to request if the hard limit is infinite. macOS has no hard limit and a soft limit of 256, but it can
/// reject a soft limit above this value, its `OPEN_MAX`.
const WITHOUT_HARD_LIMIT: u64 = 10_240;

/// Returns how many files the process may open. The first call raises the soft limit to the hard limit.
#[must_use]
pub fn limit() -> u64 {
    static LIMIT: OnceLock<u64> = OnceLock::new();
    *LIMIT.get_or_init(raise_to_hard_limit)
}

fn raise_to_hard_limit() -> u64 {
    let found = getrlimit(Resource::Nofile);
    let wanted = Rlimit { current: highest_soft_limit(found), maximum: found.maximum };
    let limit = match setrlimit(Resource::Nofile, wanted) {
        Ok(()) => wanted.current,
        Err(error) => {
            tracing::warn!(
                %error,
                soft = found.current,
                hard = found.maximum,
                "cannot raise the limit on open files to the hard limit; continuing with the soft limit"
            );
            found.current
        }
    };
    // `None` means that there is no limit.
    limit.unwrap_or(u64::MAX)
}

fn highest_soft_limit(found: Rlimit) -> Option<u64> {
    found.maximum.or(found.current.map(|soft| soft.max(WITHOUT_HARD_LIMIT)))
}

fn reserve(limit: u64) -> u64 {
    (limit / 4).max(RESERVE_MIN).min(limit / 2)
}

fn table_files(limit: u64) -> u64 {
    let reserve = reserve(limit);
    reserve - (reserve / 4 * 3).min(OTHER_FILES_MAX)
}

/// Returns how many accepted connections the process has room for.
#[must_use]
pub fn for_connections() -> u64 {
    let limit = limit();
    limit - reserve(limit)
}

/// Returns how many table files the storage engines of the process together may keep open between reads.
#[must_use]
pub fn for_tables() -> usize {
    usize::try_from(table_files(limit())).unwrap_or(usize::MAX)
}

/// Returns whether an accepted connection's file descriptor is outside the reserve.
///
/// The operating system assigns the lowest free descriptor. Descriptors from [`for_connections`] upwards form the
/// reserve. A connection with a lower descriptor therefore does not use the reserve, whichever service accepted it.
pub fn leaves_reserve(connection: &impl AsRawFd) -> bool {
    u64::try_from(connection.as_raw_fd()).is_ok_and(|descriptor| descriptor < for_connections())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_soft_limit_is_raised_to_the_hard_limit() {
        let limit = limit();
        let now = getrlimit(Resource::Nofile);
        assert_eq!(now.current, now.maximum.or(now.current));
        assert_eq!(limit, now.current.unwrap_or(u64::MAX));
    }

    #[test]
    fn without_a_hard_limit_the_soft_limit_stays_finite_and_is_never_lowered() {
        let raised = |soft| highest_soft_limit(Rlimit { current: Some(soft), maximum: None });
        assert_eq!([256, 65_536].map(raised), [Some(10_240), Some(65_536)]);
    }

    #[test]
    fn storage_reserves_at_most_half_of_the_open_files() {
        assert_eq!([1024, 16_096, 65_536].map(reserve), [512, 4096, 16_384]);
    }

    #[test]
    fn the_number_of_open_table_files_follows_the_limit() {
        assert_eq!([256, 1024, 20_000, 65_536].map(table_files), [32, 128, 2952, 14_336]);
    }
}
