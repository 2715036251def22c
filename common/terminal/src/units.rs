//! Formats numbers with few digits and a suitable unit.

use bytesize::ByteSize;
use std::time::Duration;

/// Formats an integer with thousands separators.
#[must_use]
pub fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a number of bytes with one decimal: `1.5 KiB`.
#[must_use]
pub fn bytes(number: u64) -> String {
    ByteSize(number).to_string()
}

/// Formats a number with its noun: "1 row", "2 rows".
#[must_use]
pub fn number_of(number: u64, noun: &str) -> String {
    let ending = if number == 1 { "" } else { "s" };
    format!("{} {noun}{ending}", count(number))
}

/// Formats the number of events per second.
#[must_use]
pub fn rate(events: u64, elapsed: Duration) -> String {
    if elapsed.is_zero() {
        return "-".to_owned();
    }
    let rate = events as f64 / elapsed.as_secs_f64();
    if rate < 10.0 { format!("{rate:.1}") } else { count(rate.round() as u64) }
}

/// Formats a measured time. Below a minute, it has up to three digits: `2.74 ms` or `13.5 s`. A longer time has up to
/// two units: `3 h 20 min`.
#[must_use]
pub fn span(time: Duration) -> String {
    // Round before choosing the unit, so that 999.7 ms becomes 1 s.
    let exact = time.as_micros();
    let last_digit = 10_u128.pow(exact.max(100).ilog10() - 2).min(1_000_000);
    let micros = (exact + last_digit / 2) / last_digit * last_digit;
    let seconds = (micros + 500_000) / 1_000_000;
    let two_units = |large, large_unit, small, small_unit| match small {
        0 => format!("{large} {large_unit}"),
        _ => format!("{large} {large_unit} {small} {small_unit}"),
    };

    match (micros, seconds) {
        (1..1_000, _) => format!("{micros} µs"),
        (1_000..1_000_000, _) => format!("{} ms", micros as f64 / 1e3),
        (..60_000_000, _) => format!("{} s", micros as f64 / 1e6),
        (_, ..3_600) => two_units(seconds / 60, "min", seconds % 60, "s"),
        (_, ..86_400) => two_units(seconds / 3_600, "h", seconds / 60 % 60, "min"),
        _ => two_units(seconds / 86_400, "d", seconds / 3_600 % 24, "h"),
    }
}

/// Formats a fraction as a percentage. The result is rounded down, so only a fraction of 1 or more shows as 100 %.
#[must_use]
pub fn percent(share: f64) -> String {
    if share >= 1.0 {
        return "100 %".to_owned();
    }
    format!("{:.2} %", (share.max(0.0) * 10_000.0).floor() / 100.0)
}

/// Lists the ids of nodes or groups, each with its letter: `n1 n3`.
#[must_use]
pub fn names(letter: char, ids: &[u64]) -> String {
    words(ids.iter().map(|id| format!("{letter}{id}")))
}

/// Joins items with spaces.
pub fn words(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_separators_and_suitable_units() {
        assert_eq!([0, 1, 1_000].map(|number| number_of(number, "row")).join(", "), "0 rows, 1 row, 1,000 rows");
        assert_eq!([0, 12, 999, 1_000, 34_888, 1_234_567].map(count).join(" "), "0 12 999 1,000 34,888 1,234,567");
        assert_eq!(
            [0, 999, 1_000, 1_536, 20 << 20, 3 << 39, 5 << 50].map(bytes).join("; "),
            "0 B; 999 B; 1000 B; 1.5 KiB; 20.0 MiB; 1.5 TiB; 5.0 PiB"
        );
        let short = [0, 999, 1_234, 45_678, 999_700, 13_529_000].map(Duration::from_micros);
        assert_eq!(short.map(span).join("; "), "0 s; 999 µs; 1.23 ms; 45.7 ms; 1 s; 13.5 s");
        let long = [59_970, 61_812, 3_599_900, 12_000_000, 183_600_000].map(Duration::from_millis);
        assert_eq!(long.map(span).join("; "), "1 min; 1 min 2 s; 1 h; 3 h 20 min; 2 d 3 h");
        assert_eq!(rate(50_000, Duration::from_secs(20)), "2,500");
        assert_eq!(rate(5, Duration::from_secs(2)), "2.5");
        assert_eq!(rate(5, Duration::ZERO), "-");
    }

    #[test]
    fn percentages_are_rounded_down() {
        assert_eq!(percent(1.0), "100 %");
        assert_eq!(percent(0.999_999), "99.99 %");
        assert_eq!(percent(0.5), "50.00 %");
        assert_eq!(percent(-0.1), "0.00 %");
    }
}
