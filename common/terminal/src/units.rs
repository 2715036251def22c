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

/// Formats a short duration with one unit, so that a column of latencies is easy to compare: `47µs` or `2.74ms`.
#[must_use]
pub fn latency(time: Duration) -> String {
    let decimals = match time.as_millis() {
        0 | 100..1000 => 0,
        1..10 | 1000..10_000 => 2,
        _ => 1,
    };
    format!("{time:.decimals$?}")
}

/// Formats a duration with its two largest units, down to milliseconds: `1s 812ms` or `3h 20m`.
#[must_use]
pub fn span(time: Duration) -> String {
    let whole_millis = Duration::from_secs(time.as_secs()) + Duration::from_millis(time.subsec_millis().into());
    let all_units = humantime::format_duration(whole_millis).to_string();
    words(all_units.split(' ').take(2))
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
        let us = [0, 999, 1_000, 1_234, 45_678, 456_789, 1_500_000, 12_345_678];
        let shown = us.map(|us| latency(Duration::from_micros(us))).join("; ");
        assert_eq!(shown, "0ns; 999µs; 1.00ms; 1.23ms; 45.7ms; 457ms; 1.50s; 12.3s");
        assert_eq!(span(Duration::from_millis(812)), "812ms");
        assert_eq!(span(Duration::from_millis(61_812)), "1m 1s");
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
