//! Creates the authorities of a release once, and renews its certificates.

use super::api::{Api, Secret};
use super::failure;
use crate::args::KubernetesRenewArgs;
use crate::certificates::{Authority, LOCAL_NAMES};
use crate::commands::setup::tls::Authorities;
use crate::exit::CliError;
use fulcrum_os::{Clock, SystemClock};
use fulcrum_server::tls::TlsConfig;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

const RENEW_EVERY: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// `FulcrumCertificateExpires` fires 14 days before the expiry, so after renewals have failed for 16 days.
const SERVICE_DAYS: u64 = 60;
/// Clients can have copies, which no renewal reaches.
const CLIENT_DAYS: u64 = 2 * 365;
/// Validity of etcd's certificate if the services have the user's own. No alert would then report a failed renewal.
const UNWATCHED_DAYS: u64 = 10 * 365;

const AUTHORITIES: &str = "setup-authorities";
const RENEW_AFTER: &str = "fulcrum/renew-after";
const NAMES: &str = "fulcrum/names";

/// A certificate that the release needs.
struct Certificate<'a> {
    secret: &'static str,
    authority: &'a Authority,
    /// Empty for a client.
    names: Vec<String>,
    days: u64,
}

/// Writes the certificates that are missing or due, and returns the names of their Secrets.
pub(super) async fn renew(api: &Api, args: &KubernetesRenewArgs) -> Result<Vec<String>, CliError> {
    let stored = api.secret(AUTHORITIES).await?;
    let authorities = match &stored {
        Some(secret) => Authorities::from_files(|name| {
            let missing = || failure(format!("cannot use {}", api.name(AUTHORITIES)), format!("it lacks {name}"));
            secret.data.get(name).cloned().ok_or_else(missing)
        })?,
        None => Authorities::generate()?,
    };

    let now = SystemTime::UNIX_EPOCH + Duration::from_millis(SystemClock.now().wall_ms);
    let mut due = Vec::new();
    for certificate in needed(&authorities, args) {
        let current = api.secret(certificate.secret).await?.unwrap_or_default();
        if certificate.would_change_authority(&current) {
            let why = format!("its authority is not in {}; no Secret was changed", api.name(AUTHORITIES));
            let error = failure(format!("cannot renew {}", api.name(certificate.secret)), why);
            return Err(error.remedy("rename it if it is your own, or see docs/runbooks/certificate-expires.md"));
        }
        if args.now || certificate.is_due(&current, now) {
            due.push(certificate);
        }
    }

    if stored.is_none() {
        // If two pods race, Kubernetes rejects the second write.
        let data = authorities.files().map(|(name, text)| (name.to_owned(), text.to_owned())).into();
        api.write(AUTHORITIES, &Secret { data, is_immutable: true, ..Secret::default() }).await?;
    }
    for certificate in &due {
        api.write(certificate.secret, &certificate.issue(now)?).await?;
    }
    Ok(due.iter().map(|certificate| api.name(certificate.secret)).collect())
}

/// The certificate of the services comes last. Its expiry is a metric, which thus reveals a failure with any of them.
fn needed<'a>(authorities: &'a Authorities, args: &KubernetesRenewArgs) -> Vec<Certificate<'a>> {
    let with_local_names = |names: &[String]| [names, &LOCAL_NAMES.map(str::to_owned)].concat();
    let mut needed = Vec::new();
    if !args.etcd_names.is_empty() {
        let names = with_local_names(&args.etcd_names);
        let days = if args.service_names.is_empty() { UNWATCHED_DAYS } else { SERVICE_DAYS };
        needed.push(Certificate { secret: "setup-etcd", authority: &authorities.etcd, names, days });
    }
    if !args.service_names.is_empty() {
        let authority = &authorities.fulcrum;
        let mut names = with_local_names(&args.service_names);
        names.push(TlsConfig::default().service_name);
        needed.push(Certificate { secret: "client", authority, names: Vec::new(), days: CLIENT_DAYS });
        needed.push(Certificate { secret: "setup-service", authority, names, days: SERVICE_DAYS });
    }
    needed
}

impl Certificate<'_> {
    /// Whether the Secret is the user's own, or its authority is lost. A new authority would lock out running pods.
    fn would_change_authority(&self, current: &Secret) -> bool {
        !current.data.is_empty() && current.data.get("ca.crt") != Some(&self.authority.identity.certificate)
    }

    fn is_due(&self, current: &Secret, now: SystemTime) -> bool {
        let renew_after = current.annotations.get(RENEW_AFTER).and_then(|text| humantime::parse_rfc3339(text).ok());
        renew_after.is_none_or(|time| time <= now) || current.annotations.get(NAMES) != Some(&self.names.join(","))
    }

    fn issue(&self, now: SystemTime) -> Result<Secret, CliError> {
        let identity = if self.names.is_empty() {
            self.authority.sign_client(self.days)?
        } else {
            self.authority.sign_process(&self.names, self.days)?
        };
        let data = BTreeMap::from([
            ("ca.crt".to_owned(), self.authority.identity.certificate.clone()),
            ("tls.crt".to_owned(), identity.certificate),
            ("tls.key".to_owned(), identity.key),
        ]);
        let annotations = BTreeMap::from([
            (RENEW_AFTER.to_owned(), humantime::format_rfc3339_seconds(now + RENEW_EVERY).to_string()),
            (NAMES.to_owned(), self.names.join(",")),
        ]);
        Ok(Secret { annotations, data, ..Secret::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: SystemTime = SystemTime::UNIX_EPOCH;

    fn certificate<'a>(authority: &'a Authority, name: &str) -> Certificate<'a> {
        Certificate { secret: "setup-service", authority, names: vec![name.to_owned()], days: SERVICE_DAYS }
    }

    #[test]
    fn a_certificate_is_due_if_it_is_missing_or_old_or_has_other_names() {
        let authorities = Authorities::generate().unwrap();
        let router = certificate(&authorities.fulcrum, "router");
        let secret = router.issue(NOW).unwrap();
        assert!(!router.is_due(&secret, NOW + RENEW_EVERY - Duration::from_secs(1)));
        assert!(router.is_due(&secret, NOW + RENEW_EVERY));
        assert!(router.is_due(&Secret::default(), NOW));
        assert!(certificate(&authorities.fulcrum, "balancer").is_due(&secret, NOW));
    }

    #[test]
    fn the_secret_of_another_authority_is_not_replaced() {
        let authorities = Authorities::generate().unwrap();
        let router = certificate(&authorities.fulcrum, "router");
        assert!(!router.would_change_authority(&Secret::default()));
        assert!(!router.would_change_authority(&router.issue(NOW).unwrap()));
        assert!(router.would_change_authority(&certificate(&authorities.etcd, "router").issue(NOW).unwrap()));
    }
}
