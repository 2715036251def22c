//! The forms of settings, and the errors of invalid ones. Services load their settings with `fulcrum_server::config`.

use serde::{Deserialize, Deserializer};
use std::path::PathBuf;
use thiserror::Error;

/// Why a configuration is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ConfigError {
    /// The file cannot be read or is not valid TOML.
    #[error("file {path}: {reason}", path = path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The error.
        reason: String,
    },
    /// One source of settings (defaults, file, environment or flags) contains an unknown key or a value of the wrong
    /// type.
    #[error("{origin}: {reason}")]
    Layer {
        /// The source of settings that contains the error.
        origin: String,
        /// The key, and what is wrong with it.
        reason: String,
    },
    /// A value is invalid.
    #[error("{key}: {reason}")]
    Value {
        /// The key, including its section.
        key: String,
        /// What is wrong, and which values are valid.
        reason: String,
    },
}

/// Settings that can check themselves.
pub trait Validate {
    /// Returns an error that names the key, if a value is invalid.
    fn validate(&self) -> Result<(), ConfigError>;
}

/// Creates the error for an invalid value.
pub fn invalid(key: impl Into<String>, reason: impl Into<String>) -> ConfigError {
    ConfigError::Value { key: key.into(), reason: reason.into() }
}

/// Durations such as `250ms`, `2s`, `10m` and `1h`, for `#[serde(with = "...")]`.
pub mod duration {
    use serde::{Deserialize, Deserializer, Serializer, de};
    use std::time::Duration;

    /// Units in milliseconds, the largest first.
    const UNITS: [(u64, &str); 5] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s"), (1, "ms")];

    /// Writes a duration in the largest unit that divides it.
    pub fn serialize<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format(*time))
    }

    /// Formats a duration in the largest unit that divides it. Also used for output to users.
    #[must_use]
    pub fn format(time: Duration) -> String {
        let ms = time.as_millis();
        let unit = UNITS.iter().find(|(size, _)| ms > 0 && ms.is_multiple_of((*size).into()));
        let (size, name) = unit.unwrap_or(&(1, "ms"));
        format!("{}{name}", ms / u128::from(*size))
    }

    /// Reads a duration.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        let text = String::deserialize(deserializer)?;
        parse(&text).map_err(de::Error::custom)
    }

    /// Parses a duration. It consists of numbers with units, the largest unit first, as in `7d` and `1m30s`. Also used
    /// for flags.
    pub fn parse(text: &str) -> Result<Duration, String> {
        read(text).ok_or_else(|| format!("'{text}' is not a duration; use for example 250ms, 2s, 1m30s, 12h or 7d"))
    }

    fn read(text: &str) -> Option<Duration> {
        let (mut total, mut rest, mut units) = (0_u64, text, UNITS.iter());
        while !rest.is_empty() || text.is_empty() {
            let (number, behind) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit())?);
            let (unit, behind) = behind.split_at(behind.find(|c: char| c.is_ascii_digit()).unwrap_or(behind.len()));
            let (size, _) = units.find(|(_, name)| *name == unit)?;
            total = total.checked_add(number.parse::<u64>().ok()?.checked_mul(*size)?)?;
            rest = behind;
        }
        Some(Duration::from_millis(total))
    }
}

/// Accepts a list, as in configuration files, or a comma-separated string, as in environment variables and flags.
pub fn list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum ListOrText {
        List(Vec<String>),
        Text(String),
    }
    Ok(match ListOrText::deserialize(deserializer)? {
        ListOrText::List(list) => list,
        ListOrText::Text(text) => {
            text.split(',').map(|item| item.trim().to_owned()).filter(|item| !item.is_empty()).collect()
        }
    })
}
