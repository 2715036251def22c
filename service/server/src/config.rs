//! Loads the configuration. Later layers override earlier ones: defaults, TOML file, `FULCRUM__...` environment
//! variables, command-line flags.
//!
//! Each service has one settings struct that is `Default`, `serde(default, deny_unknown_fields)` and [`Validate`]. The
//! settings are checked after each layer, so that an error names the layer that caused it. The protocol state machines
//! do not use this module. They receive small option structs instead.
//!
//! This file only loads and checks. Every other `config.rs` declares the settings of the module or program beside it,
//! such as `tls/config.rs` for the section `[tls]`.

mod server;

pub use server::ServerConfig;

use crate::messages::toml_error;
use crate::tls::TlsConfig;
use config::{Config, Environment, File, FileFormat, Map};
use fulcrum_api::config::{ConfigError, Validate, invalid};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::net::SocketAddr;
use std::path::Path;

/// Environment variables have the form `FULCRUM__SECTION__KEY`.
const PREFIX: &str = "FULCRUM";
const SEPARATOR: &str = "__";

/// Values from command-line flags, by key (`section.key`).
#[derive(Clone, Debug, Default)]
pub struct Overrides(Vec<(String, String)>);

impl Overrides {
    /// Adds a flag, if it was given.
    #[must_use]
    pub fn set(mut self, key: &str, value: Option<impl ToString>) -> Self {
        if let Some(value) = value {
            self.0.push((key.to_owned(), value.to_string()));
        }
        self
    }
}

/// Loads settings from the defaults, a file, the environment of this process, and flags.
pub fn load<T>(file: Option<&Path>, overrides: &Overrides) -> Result<T, ConfigError>
where
    T: Default + Serialize + DeserializeOwned + Validate,
{
    // Variables of other programs need not be UTF-8, so only those with the prefix are checked.
    let mut environment = Vec::new();
    let prefix = format!("{PREFIX}{SEPARATOR}");
    for (key, value) in std::env::vars_os() {
        let Ok(key) = key.into_string() else { continue };
        if !key.to_ascii_uppercase().starts_with(&prefix) {
            continue;
        }
        let value = value.into_string().map_err(|_| invalid(key.clone(), "the value is not UTF-8"))?;
        environment.push((key, value));
    }
    load_from(file, environment, overrides)
}

/// Like [`load`], with the environment as an argument, for tests.
pub fn load_from<T>(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (String, String)>,
    overrides: &Overrides,
) -> Result<T, ConfigError>
where
    T: Default + Serialize + DeserializeOwned + Validate,
{
    // `merged` has the raw values of all layers so far, and `settings` is its decoded form.
    let (mut merged, mut settings) = decode_layer::<T>("defaults", Config::try_from(&T::default()))?;

    if let Some(path) = file {
        let unreadable = |reason: String| ConfigError::File { path: path.to_owned(), reason };
        let text = std::fs::read_to_string(path).map_err(|e| unreadable(e.to_string()))?;
        toml::de::DeTable::parse(&text).map_err(|error| unreadable(toml_error(&text, &error)))?;
        let layers = Config::builder().add_source(merged).add_source(File::from_str(&text, FileFormat::Toml));
        let built = layers.build().map_err(|e| unreadable(e.to_string()))?;
        (merged, settings) = decode_layer(&format!("file {}", path.display()), Ok(built))?;
    }

    // Each variable and each flag is a layer of its own, so that an error names exactly one of them.
    for (name, value) in environment {
        let origin = format!("environment variable {name}");
        let source = Environment::with_prefix(PREFIX)
            .prefix_separator(SEPARATOR)
            .separator(SEPARATOR)
            .source(Some(Map::from([(name, value)])));
        (merged, settings) = decode_layer(&origin, Config::builder().add_source(merged).add_source(source).build())?;
    }

    for (key, value) in &overrides.0 {
        let layers = Config::builder().add_source(merged).set_override(key, value.as_str());
        (merged, settings) = decode_layer(&format!("flag for {key}"), layers.and_then(|builder| builder.build()))?;
    }

    // Rules that relate several settings apply only to the final values.
    settings.validate()?;
    Ok(settings)
}

/// Decodes the settings after a layer was added. An error names that layer as its `origin`.
fn decode_layer<T: DeserializeOwned>(
    origin: &str,
    merged: Result<Config, config::ConfigError>,
) -> Result<(Config, T), ConfigError> {
    let decoded = merged.and_then(|merged| Ok((merged.clone(), merged.try_deserialize()?)));
    decoded.map_err(|error| ConfigError::Layer { origin: origin.to_owned(), reason: error.to_string() })
}

/// Rejects an address that other machines can reach, unless `protected` is set. Set `protected` if the port is
/// encrypted or the operator has allowed insecure access.
pub fn check_listen(key: &str, address: SocketAddr, protected: bool) -> Result<(), ConfigError> {
    if address.ip().is_loopback() || protected {
        return Ok(());
    }
    let reason = format!(
        "other machines can reach {address} without encryption; listen on 127.0.0.1 or [::1], configure [tls] (the \
         metrics port also needs tls.metrics = true), or set insecure_listen = true"
    );
    Err(invalid(key, reason))
}

/// Rejects a service or metrics address that other machines could reach without TLS, unless `insecure` is set.
pub fn check_ports(
    listen: SocketAddr,
    metrics: Option<SocketAddr>,
    insecure: bool,
    tls: &TlsConfig,
) -> Result<(), ConfigError> {
    check_listen("listen", listen, insecure || tls.is_on())?;
    match metrics {
        Some(metrics) => check_listen("metrics_listen", metrics, insecure || tls.metrics),
        None => Ok(()),
    }
}

/// Rejects a limit of 0. `what` names the thing that is limited, for the error message.
pub fn check_most(key: &str, limit: u32, what: &str) -> Result<(), ConfigError> {
    if limit == 0 {
        return Err(invalid(key, format!("with 0, no {what} is accepted; use 1 or more")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::config::duration;
    use serde::Deserialize;
    use std::path::PathBuf;
    use std::time::Duration;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct TestSettings {
        listen: SocketAddr,
        insecure_listen: bool,
        data_dir: Option<PathBuf>,
        limits: Limits,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Limits {
        queue: usize,
        #[serde(with = "duration")]
        deadline: Duration,
    }

    impl Default for TestSettings {
        fn default() -> Self {
            let listen = SocketAddr::from(([127, 0, 0, 1], 7400));
            Self { listen, insecure_listen: false, data_dir: None, limits: Limits::default() }
        }
    }

    impl Default for Limits {
        fn default() -> Self {
            Self { queue: 100, deadline: Duration::from_secs(2) }
        }
    }

    impl Validate for TestSettings {
        fn validate(&self) -> Result<(), ConfigError> {
            check_listen("listen", self.listen, self.insecure_listen)?;
            if self.limits.queue == 0 {
                return Err(invalid("limits.queue", "with 0, nothing is accepted; use 1 or more"));
            }
            Ok(())
        }
    }

    fn loaded(file: &str, environment: &[(&str, &str)], flags: &[(&str, &str)]) -> Result<TestSettings, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("fulcrum.toml");
        std::fs::write(&path, file).unwrap();
        let environment = environment.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        let overrides = flags.iter().fold(Overrides::default(), |o, (k, v)| o.set(k, Some(v)));
        load_from(Some(&path), environment, &overrides).map_err(|error| error.to_string())
    }

    #[test]
    fn later_layers_override_earlier_ones() {
        let settings = load_from::<TestSettings>(None, [], &Overrides::default()).unwrap();
        assert_eq!(settings, TestSettings::default());

        let file = "data_dir = '/tmp/x'\n[limits]\nqueue = 7\ndeadline = '250ms'\n";
        let settings = loaded(file, &[], &[]).unwrap();
        assert_eq!(settings.limits, Limits { queue: 7, deadline: Duration::from_millis(250) });
        assert_eq!(settings.data_dir, Some(PathBuf::from("/tmp/x")));
        assert_eq!(settings.listen, TestSettings::default().listen);

        let environment = [("FULCRUM__LIMITS__QUEUE", "8"), ("FULCRUM__LISTEN", "127.0.0.1:9")];
        let settings = loaded(file, &environment, &[]).unwrap();
        assert_eq!((settings.limits.queue, settings.listen.port()), (8, 9));
        assert_eq!(settings.limits.deadline, Duration::from_millis(250));

        let settings = loaded(file, &environment, &[("limits.queue", "9")]).unwrap();
        assert_eq!((settings.limits.queue, settings.listen.port()), (9, 9));
    }

    #[test]
    fn errors_name_the_key_and_the_layer() {
        let refused = |file: &str, environment: &[(&str, &str)], flags: &[(&str, &str)], words: &[&str]| {
            let message = loaded(file, environment, flags).unwrap_err();
            for word in words {
                assert!(message.contains(word), "'{word}' is not in: {message}");
            }
        };
        refused("colour = 1", &[], &[], &["fulcrum.toml", "colour"]);
        refused("[limits]\ndepth = 1", &[], &[], &["fulcrum.toml", "depth"]);
        refused("[limits]\nqueue = 'many'", &[], &[], &["fulcrum.toml", "limits.queue", "many"]);
        refused("[limits]\ndeadline = '5'", &[], &[], &["fulcrum.toml", "'5' is not a duration"]);
        refused("listen = ", &[], &[], &["fulcrum.toml"]);
        refused("", &[("FULCRUM__COLOUR", "1")], &[], &["FULCRUM__COLOUR", "colour"]);
        refused("", &[("FULCRUM__LIMITS__DEPTH", "1")], &[], &["FULCRUM__LIMITS__DEPTH", "depth"]);
        refused("", &[("FULCRUM__LIMITS__QUEUE", "-1")], &[], &["FULCRUM__LIMITS__QUEUE"]);
        refused("", &[], &[("colour", "1")], &["flag for colour"]);
        refused("", &[], &[("limits.queue", "0")], &["limits.queue", "use 1 or more"]);
        let missing = load_from::<TestSettings>(Some(Path::new("/no/such.toml")), [], &Overrides::default());
        assert!(missing.unwrap_err().to_string().contains("/no/such.toml"));
    }

    #[test]
    fn a_syntax_error_names_its_place_but_does_not_quote_its_line() {
        for line in ["password = hunter2", "password = 'hunter2", "password: 'hunter2'", r#"password = "hunter2\q""#] {
            let message = loaded(&format!("[etcd]\n{line}\n"), &[], &[]).unwrap_err();
            assert!(message.contains("fulcrum.toml: line 2, column ") && !message.contains("hunter2"), "{message}");
        }
        assert!(loaded("a = 1\n'é' = b", &[], &[]).unwrap_err().contains("line 2, column 7: "));
    }

    #[test]
    fn other_environment_variables_are_ignored() {
        assert_eq!(loaded("", &[("FULCRUM_COLOUR", "1"), ("HOME", "/")], &[]).unwrap(), TestSettings::default());
    }

    #[test]
    fn listening_for_other_machines_without_encryption_must_be_allowed() {
        let message = loaded("listen = '0.0.0.0:7400'", &[], &[]).unwrap_err();
        assert!(message.contains("listen") && message.contains("insecure_listen = true"), "{message}");
        assert!(loaded("listen = '0.0.0.0:7400'\ninsecure_listen = true", &[], &[]).is_ok());
        assert!(loaded("listen = '[::1]:7400'", &[], &[]).is_ok());
    }

    #[test]
    fn durations_survive_a_round_trip_and_others_are_rejected() {
        for (text, ms) in [
            ("250ms", 250),
            ("2s", 2000),
            ("10m", 600_000),
            ("1h", 3_600_000),
            ("0s", 0),
            ("7d", 604_800_000),
            ("90d", 7_776_000_000),
            ("1m30s", 90_000),
            ("1d12h30m15s250ms", 131_415_250),
        ] {
            let time = Duration::from_millis(ms);
            assert_eq!(duration::parse(text), Ok(time));
            assert_eq!(duration::parse(&duration::format(time)), Ok(time));
        }
        let times = [0, 1_300, 7 * 86_400_000].map(Duration::from_millis);
        assert_eq!(times.map(duration::format), ["0s", "1300ms", "7d"]);
        for bad in
            ["", "5", "s", "-1s", "1m30", "5M", "500us", "1.5ms", "18446744073709551615s", "18446744073709551615h"]
        {
            assert!(duration::parse(bad).is_err(), "{bad}");
        }
    }
}
