//! Formats numbers with few digits and a suitable unit.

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

/// Formats a number of bytes with about three digits.
#[must_use]
pub fn bytes(number: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut scaled = number as f64;
    let mut unit = 0;
    while scaled >= 1000.0 && unit + 1 < UNITS.len() {
        scaled /= 1024.0;
        unit += 1;
    }
    match unit {
        0 => format!("{number} B"),
        _ if scaled < 10.0 => format!("{scaled:.1} {}", UNITS[unit]),
        _ => format!("{scaled:.0} {}", UNITS[unit]),
    }
}

/// Formats a number with its noun: "1 row", "2 rows".
#[must_use]
pub fn number_of(number: u64, one: &str) -> String {
    let ending = if number == 1 { "" } else { "s" };
    format!("{} {one}{ending}", count(number))
}

/// Formats the number of events per second.
#[must_use]
pub fn rate(events: u64, over: Duration) -> String {
    if over.is_zero() {
        return "-".to_owned();
    }
    let rate = events as f64 / over.as_secs_f64();
    if rate < 10.0 { format!("{rate:.1}") } else { count(rate.round() as u64) }
}

/// Formats a latency with about three digits.
#[must_use]
pub fn latency(time: Duration) -> String {
    let us = time.as_micros();
    match us {
        0..1_000 => format!("{us} us"),
        1_000..10_000 => format!("{:.2} ms", us as f64 / 1e3),
        10_000..100_000 => format!("{:.1} ms", us as f64 / 1e3),
        100_000..10_000_000 => format!("{} ms", us / 1_000),
        _ => format!("{:.1} s", us as f64 / 1e6),
    }
}

/// Formats a longer duration: in milliseconds below one second, else in seconds with two decimals.
#[must_use]
pub fn span(time: Duration) -> String {
    match time.as_millis() {
        ms @ 0..1_000 => format!("{ms} ms"),
        ms => format!("{:.2} s", ms as f64 / 1e3),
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
            "0 B; 999 B; 1.0 KiB; 1.5 KiB; 20 MiB; 1.5 TiB; 5120 TiB"
        );
        let us = [0, 999, 1_000, 1_234, 45_678, 456_789, 1_500_000, 12_345_678];
        let shown = us.map(|us| latency(Duration::from_micros(us))).join("; ");
        assert_eq!(shown, "0 us; 999 us; 1.00 ms; 1.23 ms; 45.7 ms; 456 ms; 1500 ms; 12.3 s");
        assert_eq!(span(Duration::from_millis(812)), "812 ms");
        assert_eq!(span(Duration::from_millis(1_812)), "1.81 s");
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
