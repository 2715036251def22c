//! Parsers for durations and lists in settings, and the errors for invalid settings. Services load their settings with
//! `fulcrum_server::config`.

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

/// The keys of a section, each with its doc comment.
pub type Keys = &'static [(&'static str, &'static str)];

/// Declares a struct of settings. Its constant `KEYS` provides the rows of `docs/reference/settings.md`.
#[macro_export]
macro_rules! declare_section {
    (
        $(#[$attribute:meta])*
        pub struct $section:ident { $($(#[doc = $doc:literal])+ $(#[serde $serde:tt])* pub $key:ident: $kind:ty,)* }
    ) => {
        $(#[$attribute])*
        pub struct $section { $($(#[doc = $doc])+ $(#[serde $serde])* pub $key: $kind,)* }

        impl $section {
            /// The fields, including those that serde skips.
            pub const KEYS: $crate::config::Keys = &[$((stringify!($key), concat!($($doc),+))),*];
        }
    };
}

/// Creates the error for an invalid value.
pub fn invalid(key: impl Into<String>, reason: impl Into<String>) -> ConfigError {
    ConfigError::Value { key: key.into(), reason: reason.into() }
}

/// Durations such as `250ms`, `2s`, `10m` and `1h`, for `#[serde(with = "...")]`.
pub mod duration {
    use fulcrum_types::InvalidInput;
    use serde::{Deserialize, Deserializer, Serializer, de};
    use std::time::Duration;

    /// Writes a duration as text.
    pub fn serialize<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format(*time))
    }

    /// Formats a setting without rounding, as one word that a flag accepts: `1300ms` or `10m`.
    #[must_use]
    pub fn format(time: Duration) -> String {
        let units = [(86_400_000_u128, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")];
        match units.into_iter().find(|(millis, _)| time.as_nanos().is_multiple_of(millis * 1_000_000)) {
            Some((millis, unit)) if !time.is_zero() => format!("{}{unit}", time.as_millis() / millis),
            _ => humantime::format_duration(time).to_string(),
        }
    }

    /// Reads a duration.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        let text = String::deserialize(deserializer)?;
        parse(&text).map_err(de::Error::custom)
    }

    /// Parses a duration in the syntax of `humantime`, as in `7d` and `1m30s`. Also used for flags.
    pub fn parse(text: &str) -> Result<Duration, InvalidInput> {
        let Ok(time) = humantime::parse_duration(text) else {
            return Err(InvalidInput(format!(
                "'{text}' is not a duration; use for example 250ms, 2s, 1m30s, 12h or 7d"
            )));
        };

        // The library reads `5M` as five months, but the user probably means minutes.
        if text.contains('M') {
            return Err(InvalidInput(format!("'{text}' is ambiguous; write m for minutes, or d for days")));
        }

        // The API carries milliseconds. A time to live of 500us would become 0, which means "never expires".
        match u64::try_from(time.as_millis()) {
            Ok(millis) if Duration::from_millis(millis) == time => Ok(time),
            Ok(_) => Err(InvalidInput(format!("'{text}' is too precise; use whole milliseconds"))),
            Err(_) => Err(InvalidInput(format!("'{text}' is too long; use a shorter duration"))),
        }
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
