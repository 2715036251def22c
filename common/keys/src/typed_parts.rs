//! Floats, times and UUIDs as parts of tuple keys. Each value has one encoding, and one text that parses back to it.

use crate::tuple_parser::InvalidTuple;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// The years 1 to 9999 in microseconds since 1970. The time types of all packages can hold them.
const TIME_RANGE: RangeInclusive<i64> = -62_135_596_800_000_000..=253_402_300_799_999_999;

/// A 64-bit float as a part of a tuple key. It is never NaN or -0.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Float(f64);

impl Float {
    /// Treats -0 as 0.
    ///
    /// # Errors
    /// Fails for NaN, which has no order.
    pub fn new(value: f64) -> Result<Self, InvalidTuple> {
        if value.is_nan() {
            return Err(InvalidTuple("not a tuple key: NaN has no order; use a number"));
        }
        Ok(Self(if value == 0.0 { 0.0 } else { value }))
    }

    /// The number.
    #[must_use]
    pub fn get(self) -> f64 {
        self.0
    }
}

impl Eq for Float {}

impl std::hash::Hash for Float {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.0.to_bits().hash(state);
    }
}

impl FromStr for Float {
    type Err = InvalidTuple;

    fn from_str(text: &str) -> Result<Self, InvalidTuple> {
        Self::new(text.parse().map_err(|_| InvalidTuple(r#"not a tuple key: write a float as "9.5"::float"#))?)
    }
}

/// A time as a part of a tuple key: whole microseconds within the years 1 to 9999 of UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(pub(crate) i64);

impl Timestamp {
    /// Rounds down to a microsecond.
    ///
    /// # Errors
    /// Fails outside the years 1 to 9999.
    pub fn new(time: SystemTime) -> Result<Self, InvalidTuple> {
        Self::from_nanos(match time.duration_since(UNIX_EPOCH) {
            Ok(after) => after.as_nanos().cast_signed(),
            Err(before) => -before.duration().as_nanos().cast_signed(),
        })
    }

    pub(crate) fn from_nanos(nanos: i128) -> Result<Self, InvalidTuple> {
        let micros = i64::try_from(nanos.div_euclid(1000)).ok().filter(|micros| TIME_RANGE.contains(micros));
        micros.map(Self).ok_or(InvalidTuple("not a tuple key: a time must lie within the years 1 to 9999 of UTC"))
    }

    /// The time.
    #[must_use]
    pub fn get(self) -> SystemTime {
        let distance = Duration::from_micros(self.0.unsigned_abs());
        if self.0 < 0 { UNIX_EPOCH - distance } else { UNIX_EPOCH + distance }
    }
}

impl FromStr for Timestamp {
    type Err = InvalidTuple;

    /// Parses RFC 3339. PostgreSQL omits the minutes of an offset, as in `+02`.
    fn from_str(text: &str) -> Result<Self, InvalidTuple> {
        let parse = |text: &str| OffsetDateTime::parse(text, &Rfc3339);
        let reason = r#"not a tuple key: write a time with seconds and a zone, as in "2027-01-31T12:00:00Z"::time"#;
        let time = parse(text).or_else(|_| parse(&format!("{text}:00"))).map_err(|_| InvalidTuple(reason))?;
        Self::from_nanos(time.unix_timestamp_nanos())
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = OffsetDateTime::UNIX_EPOCH + time::Duration::microseconds(self.0);
        let (hour, minute, second, micros) = time.to_hms_micro();
        let fraction = if micros == 0 { String::new() } else { format!(".{micros:06}") };
        write!(f, "{}T{hour:02}:{minute:02}:{second:02}{fraction}Z", time.date())
    }
}

/// A UUID as a part of a tuple key. For the crate `uuid`, write `Uuid(id.into_bytes())`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Uuid(pub [u8; 16]);

impl FromStr for Uuid {
    type Err = InvalidTuple;

    fn from_str(text: &str) -> Result<Self, InvalidTuple> {
        let mut bytes = [0; 16];
        let is_grouped = text.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
        if !is_grouped || hex::decode_to_slice(text.replace('-', ""), &mut bytes).is_err() {
            return Err(InvalidTuple(
                r#"not a tuple key: write a UUID as "0194b6a0-5c00-7000-8000-00000000002a"::uuid"#,
            ));
        }
        Ok(Self(bytes))
    }
}

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups = [0..4, 4..6, 6..8, 8..10, 10..16].map(|group| hex::encode(&self.0[group]));
        f.write_str(&groups.join("-"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::{parse_key, show_key};
    use crate::{IntoBytes, Partition};

    #[test]
    fn equal_values_give_one_key() {
        for (texts, shown) in [
            (&[r#""-0"::float"#, r#""0e5"::float"#][..], r#""0.0"::float"#),
            (&[r#""t"::bool"#, r#""True"::bool"#, r#""1"::bool"#], r#""true"::bool"#),
            (&[r#""f"::bool"#, r#""FALSE"::bool"#, r#""0"::bool"#], r#""false"::bool"#),
            (
                &[r#""2027-01-01 01:00:00+02"::time"#, r#""2026-12-31T17:30:00.0000009-05:30"::time"#],
                r#""2026-12-31T23:00:00Z"::time"#,
            ),
            (&[r#""1969-12-31T23:59:59.9999999Z"::time"#], r#""1969-12-31T23:59:59.999999Z"::time"#),
        ] {
            for text in texts {
                assert_eq!(show_key(&parse_key(&format!("({text})")).unwrap()), format!("({shown})"));
            }
        }
    }

    #[test]
    fn a_malformed_part_is_an_error_that_names_its_type() {
        for (part, why) in [
            (r#""NaN"::float"#, "no order"),
            (r#""1,5"::float"#, "write a float"),
            (r#""yes"::bool"#, "write a boolean"),
            (r#""2027-01-31T12:00:00"::time"#, "a zone"),
            (r#""2027-01-31T12:00"::time"#, "a zone"),
            (r#""2027-01-31"::time"#, "a zone"),
            (r#""0001-01-01T00:00:00+01:00"::time"#, "years 1 to 9999"),
            (r#""9999-12-31T23:59:59-01:00"::time"#, "years 1 to 9999"),
            (r#""0194b6a05c00-7000-8000-0000-0000002a"::uuid"#, "write a UUID"),
            (r#""7"::date"#, "::time"),
            (r#""score", 9.5"#, "::float"),
        ] {
            let error = parse_key(&format!("({part})")).unwrap_err().to_string();
            assert!(error.contains(why), "{part}: {error}");
        }
    }

    #[test]
    fn plain_keys_do_not_become_tuples() {
        let digits = "0".repeat(33);
        for text in ["(true)", "(1.5)", "(48.1, 11.6)", "(7, false)", "(2027-01-31T12:00:00Z)", "&", &digits] {
            assert_eq!(parse_key(text).unwrap(), text);
            assert_eq!(show_key(text.as_bytes()), text);
        }
    }

    #[test]
    fn rust_values_are_parts() {
        let time = Timestamp::new(UNIX_EPOCH - Duration::from_nanos(1)).unwrap();
        assert_eq!(time.get(), UNIX_EPOCH - Duration::from_micros(1));
        let key = (Partition(true), Float::new(-0.0).unwrap(), time).into_bytes();
        assert_eq!(show_key(&key), r#"({"true"::bool}, "0.0"::float, "1969-12-31T23:59:59.999999Z"::time)"#);
    }
}
