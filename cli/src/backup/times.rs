//! Times as text: in the names of backups, and for users.

use super::local::PARTIAL;
use std::time::{Duration, UNIX_EPOCH};
use time::OffsetDateTime;

/// The form of a name. `0` stands for any digit. The order of such names is the order of their times.
const PATTERN: &str = "00000000T000000.000Z";

/// Returns the name of a backup that starts at this time, such as `20261228T031500.250Z`.
#[must_use]
pub fn name_at(wall_ms: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(wall_ms) * 1_000_000);
    let time = time.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (year, month, day) = time.to_calendar_date();
    let (hour, minute, second, millis) = time.to_hms_milli();
    format!("{year:04}{:02}{day:02}T{hour:02}{minute:02}{second:02}.{millis:03}Z", u8::from(month))
}

/// Formats a time in the form that `--at` accepts.
#[must_use]
pub fn show_time(wall_ms: u64) -> String {
    const END_OF_YEAR_9999_MS: u64 = 253_402_300_799_999;
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(wall_ms.min(END_OF_YEAR_9999_MS))).to_string()
}

/// Whether a name has the form of [`PATTERN`]. The name of an unfinished backup also counts.
pub(super) fn is_named_after_time(name: &str) -> bool {
    let name = name.strip_suffix(PARTIAL).unwrap_or(name);
    name.replace(|letter: char| letter.is_ascii_digit(), "0") == PATTERN
}
