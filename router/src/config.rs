//! Configuration of a router.

use fulcrum_api::config::{ConfigError, Validate, invalid};
use fulcrum_console::ConsoleOptions;
use fulcrum_server::config::{check_listen, check_most};
use std::net::SocketAddr;

fulcrum_server::declare_server_config! {
    port = 7400;
    /// Configuration of a router.
    pub struct RouterConfig {
        /// Zone of the router. Requests that any replica can serve go to a replica in this zone. Without a zone, or
        /// without a replica in it, they go to the replicas with the shortest round-trip time.
        pub zone: Option<String> = None,
        /// Address of the read-only web console. If unset, the console is not served.
        pub console_listen: Option<SocketAddr> = None,
        /// Whether the console shows keys and values.
        pub console_values: bool = true,
        /// DNS names under which browsers reach the console, separated by commas. The console always accepts IP
        /// addresses and `localhost`.
        pub console_hosts: String = String::new(),
        /// Path prefix of the console, such as `/fulcrum`, for a reverse proxy that does not remove it.
        pub console_prefix: String = String::new(),
        /// Maximum number of requests to groups in flight. Further requests are rejected as overload.
        pub requests_max: u32 = 20_000,
    }
}

impl RouterConfig {
    /// The options of the console, or `None` if it is not enabled.
    #[must_use]
    pub fn console_options(&self) -> Option<ConsoleOptions> {
        let hosts = self.console_hosts.split(',').map(str::trim);
        Some(ConsoleOptions {
            values: self.console_values,
            hosts: hosts.filter(|host| !host.is_empty()).map(str::to_owned).collect(),
            prefix: self.console_prefix.clone(),
            ..ConsoleOptions::new(self.console_listen?)
        })
    }
}

/// Whether the text is empty, or consists of segments that each start with `/`.
fn is_path_prefix(text: &str) -> bool {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    let mut segments = text.split('/');
    segments.next() == Some("") && segments.all(is_name)
}

impl Validate for RouterConfig {
    fn validate(&self) -> Result<(), ConfigError> {
        self.server().validate()?;
        if let Some(console) = self.console_listen {
            check_listen("console_listen", console, self.insecure_listen || self.tls.is_on())?;
        }
        if !is_path_prefix(&self.console_prefix) {
            return Err(invalid("console_prefix", "use a path such as /fulcrum, of letters, digits, - and _"));
        }
        check_most("requests_max", self.requests_max, "request")
    }
}
