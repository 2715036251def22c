//! OpenTelemetry's standard environment variables. They apply where Fulcrum's own settings are unset.
//!
//! A platform can set them for all its programs. An unusable value therefore causes a warning, and not a failed start.

use super::Sampler;
use super::export::collector;
use std::collections::BTreeMap;

/// The variables that begin with `OTEL_`.
pub(super) struct Variables {
    values: BTreeMap<String, String>,
    /// Why variables were ignored. The texts quote no value, because an endpoint can contain a password.
    pub warnings: Vec<String>,
}

impl Variables {
    pub(super) fn of_process() -> Self {
        let texts =
            std::env::vars_os().map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        Self::new(texts.flatten())
    }

    /// An empty variable counts as unset.
    fn new(all: impl Iterator<Item = (String, String)>) -> Self {
        let values = all.filter(|(name, value)| name.starts_with("OTEL_") && !value.is_empty()).collect();
        Self { values, warnings: Vec::new() }
    }

    pub(super) fn service_name(&self) -> Option<String> {
        self.values.get("OTEL_SERVICE_NAME").cloned()
    }

    /// The URL of the collector, unless other variables turn off OTLP over gRPC.
    pub(super) fn endpoint(&mut self) -> Option<String> {
        let exporters = self.word("OTEL_TRACES_EXPORTER");
        let uses_otlp = exporters.is_none_or(|list| list.split(',').any(|exporter| exporter.trim() == "otlp"));
        if !uses_otlp || self.word("OTEL_SDK_DISABLED").as_deref() == Some("true") {
            return None;
        }

        let name = self.exporter_variable("ENDPOINT");
        let url = self.values.get(&name)?.clone();
        let protocol = self.exporter_variable("PROTOCOL");
        if self.word(&protocol).is_some_and(|protocol| protocol != "grpc") {
            return self.ignore(&name, &format!("set {protocol} to grpc, or set telemetry.otlp_endpoint"));
        }
        if collector(&url).is_err() {
            return self.ignore(&name, "use an address such as http://127.0.0.1:4317");
        }
        Some(url)
    }

    pub(super) fn sampler(&mut self) -> Option<Sampler> {
        const NAME: &str = "OTEL_TRACES_SAMPLER";
        let sampler = self.word(NAME)?;
        let rule = sampler.strip_prefix("parentbased_");
        let ratio = match rule.unwrap_or(&sampler) {
            "always_on" => 1.0,
            "always_off" => 0.0,
            "traceidratio" => self.ratio()?,
            _ => {
                return self
                    .ignore(NAME, "use always_on, always_off or traceidratio, or their forms with parentbased_");
            }
        };
        Some(if rule.is_some() { Sampler::ParentBased(ratio) } else { Sampler::ByTraceId(ratio) })
    }

    fn ratio(&mut self) -> Option<f64> {
        const NAME: &str = "OTEL_TRACES_SAMPLER_ARG";
        match self.word(NAME).map_or(Ok(1.0), |ratio| ratio.parse()) {
            Ok(ratio @ 0.0..=1.0) => Some(ratio),
            _ => self.ignore(NAME, "use a ratio from 0 to 1"),
        }
    }

    /// The name of the exporter's variable for traces if that is set, and otherwise of the one for all signals.
    fn exporter_variable(&self, suffix: &str) -> String {
        let for_traces = format!("OTEL_EXPORTER_OTLP_TRACES_{suffix}");
        if self.values.contains_key(&for_traces) { for_traces } else { format!("OTEL_EXPORTER_OTLP_{suffix}") }
    }

    /// The value of a variable whose letter case does not matter.
    fn word(&self, name: &str) -> Option<String> {
        self.values.get(name).map(|value| value.trim().to_ascii_lowercase())
    }

    fn ignore<T>(&mut self, name: &str, advice: &str) -> Option<T> {
        self.warnings.push(format!("ignored the variable {name}; {advice}"));
        None
    }
}

#[cfg(test)]
mod tests {
    use super::super::{DEFAULT_SAMPLER, TelemetryConfig};
    use super::Sampler::{ByTraceId, ParentBased};
    use super::*;

    /// Takes words of the form `NAME=VALUE`, without the prefix `OTEL_`.
    fn variables(words: &str) -> Variables {
        let pairs = words.split_whitespace().map(|word| word.split_once('=').unwrap());
        Variables::new(pairs.map(|(name, value)| (format!("OTEL_{name}"), value.to_owned())))
    }

    #[test]
    fn the_endpoint_is_used_only_for_otlp_over_grpc() {
        for (words, expected, warnings) in [
            ("", Some("http://all:1"), 0),
            ("EXPORTER_OTLP_TRACES_ENDPOINT=http://traces:1", Some("http://traces:1"), 0),
            ("EXPORTER_OTLP_TRACES_ENDPOINT=", Some("http://all:1"), 0),
            ("EXPORTER_OTLP_TRACES_ENDPOINT=ftp://user:marked@traces", None, 1),
            ("EXPORTER_OTLP_PROTOCOL=http/protobuf", None, 1),
            ("EXPORTER_OTLP_PROTOCOL=http/protobuf EXPORTER_OTLP_TRACES_PROTOCOL=grpc", Some("http://all:1"), 0),
            ("TRACES_EXPORTER=console,otlp", Some("http://all:1"), 0),
            ("TRACES_EXPORTER=none", None, 0),
            ("SDK_DISABLED=TRUE", None, 0),
        ] {
            let mut variables = variables(&format!("EXPORTER_OTLP_ENDPOINT=http://all:1 {words}"));
            assert_eq!(TelemetryConfig::default().endpoint(&mut variables).as_deref(), expected, "{words}");
            assert_eq!(variables.warnings.len(), warnings, "{words}");
            assert!(!variables.warnings.concat().contains("marked"));
        }
    }

    #[test]
    fn an_unusable_sampler_leaves_the_default() {
        for (words, expected, warnings) in [
            ("TRACES_SAMPLER_ARG=0.5", DEFAULT_SAMPLER, 0),
            ("TRACES_SAMPLER=always_off", ByTraceId(0.0), 0),
            ("TRACES_SAMPLER=parentbased_always_on TRACES_SAMPLER_ARG=0.5", ParentBased(1.0), 0),
            ("TRACES_SAMPLER=parentbased_traceidratio TRACES_SAMPLER_ARG=0.5", ParentBased(0.5), 0),
            ("TRACES_SAMPLER=traceidratio", ByTraceId(1.0), 0),
            ("TRACES_SAMPLER=traceidratio TRACES_SAMPLER_ARG=50", DEFAULT_SAMPLER, 1),
            ("TRACES_SAMPLER=xray", DEFAULT_SAMPLER, 1),
        ] {
            let mut variables = variables(words);
            assert_eq!(TelemetryConfig::default().sampler(&mut variables), expected, "{words}");
            assert_eq!(variables.warnings.len(), warnings, "{words}");
        }
    }

    #[test]
    fn settings_override_the_variables() {
        let mut variables = variables("EXPORTER_OTLP_ENDPOINT=http://all:1 TRACES_SAMPLER=always_on SDK_DISABLED=true");
        let otlp_endpoint = Some("http://own:1".to_owned());
        let config = TelemetryConfig { otlp_endpoint, trace_ratio: Some(0.01), ..TelemetryConfig::default() };
        assert_eq!(config.endpoint(&mut variables), config.otlp_endpoint);
        assert_eq!(config.sampler(&mut variables), ParentBased(0.01));
    }

    #[test]
    fn the_variable_replaces_the_name_of_the_service() {
        let name = |words| {
            let resource = super::super::resource("fulcrum-router", &TelemetryConfig::default(), &variables(words));
            resource.get(&"service.name".into()).unwrap().to_string()
        };
        assert_eq!([name(""), name("SERVICE_NAME=orders-db")], ["fulcrum-router", "orders-db"]);
    }
}
