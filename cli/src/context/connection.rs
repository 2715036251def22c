//! Connects to the routers, with the token and the encryption that the global options name.

use super::{COMMAND_TRACE, Context, SessionFile};
use crate::exit::{CliError, OrFail};
use fulcrum_client::{Admin, Client, Config, Keyspace, Tls, Token};

impl Context {
    /// Connects to the configured routers.
    pub async fn client(&self) -> Result<Client, CliError> {
        let mut addresses = self.global.router.iter();
        let first = addresses.next().cloned().unwrap_or_default();
        let mut config = Config::new(first);
        for address in addresses {
            config = config.or(address);
        }

        config = self
            .with_encryption(config.deadline(self.global.deadline))?
            .trace_parent(|| COMMAND_TRACE.get().copied())
            .token_in_clear(self.global.token_in_clear);
        if let Some(token) = self.token()? {
            config = config.token(token);
        }
        Client::connect(config).await.or_fail("cannot connect")
    }

    /// Connects to the configured routers, for operator requests.
    pub async fn admin(&self) -> Result<Admin, CliError> {
        Ok(self.client().await?.admin())
    }

    /// Returns the authentication token from the token file, if one is configured, else from the environment.
    fn token(&self) -> Result<Option<Token>, CliError> {
        let token = match self.global.token_file.as_deref() {
            Some(path) if !path.as_os_str().is_empty() => Token::from_file(path).map(Some),
            _ => Token::from_env(),
        };
        token.or_fail("cannot use the token")
    }

    /// Applies the encryption options.
    fn with_encryption(&self, config: Config) -> Result<Config, CliError> {
        let global = &self.global;
        let Some(authority) = &global.tls_ca else {
            if global.tls_cert.is_some() || global.tls_key.is_some() || global.tls_server_name.is_some() {
                let why = "the other --tls options require --tls-ca";
                return Err(CliError::usage("invalid encryption options", why).remedy("add --tls-ca FILE"));
            }
            return Ok(config);
        };

        let mut tls = Tls::by(authority);
        match (&global.tls_cert, &global.tls_key) {
            (Some(certificate), Some(key)) => tls = tls.certificate(certificate, key),
            (None, None) => {}
            _ => {
                let why = "--tls-cert and --tls-key must be used together";
                return Err(CliError::usage("invalid encryption options", why).remedy("set both options or neither"));
            }
        }
        if let Some(name) = &global.tls_server_name {
            tls = tls.server_name(name);
        }
        config.tls(tls).or_fail("cannot set up encryption")
    }

    /// Returns a client handle for the keyspace `name`, and the session file. If a session file is configured, the
    /// handle uses the session stored in that file.
    pub async fn keyspace(&self, name: &str) -> Result<(Keyspace, SessionFile), CliError> {
        let (client, file) = self.client_in_session().await?;
        let keyspace = file.attach(client.keyspace(name));
        Ok((keyspace, file))
    }

    /// Returns a client, and the session file if one is configured.
    pub async fn client_in_session(&self) -> Result<(Client, SessionFile), CliError> {
        let file = SessionFile::open(self.global.session.as_deref())?;
        Ok((self.client().await?, file))
    }
}
