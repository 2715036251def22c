//! Creates certificate authorities and signs certificates, for `fulcrum cert` and `fulcrum setup`.

use crate::exit::CliError;
use fulcrum_os::{Clock, SystemClock};
use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, date_time_ymd};
use std::time::Duration;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Certificates are backdated by one hour, because the clocks of other machines can be behind.
const BACKDATING: Duration = Duration::from_secs(60 * 60);

/// Names and addresses at which a process is reached from its own machine.
pub const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A certificate and its private key, both as PEM.
pub struct Identity {
    pub certificate: String,
    pub key: String,
}

/// A certificate authority.
pub struct Authority {
    /// The common name in the authority's certificate. Signed certificates refer to it.
    pub name: &'static str,
    pub identity: Identity,
}

impl Authority {
    /// Creates an authority with a new key.
    pub fn generate(name: &'static str, days: u64) -> Result<Self, CliError> {
        let mut params = base_params(name, &[], days)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        let key = generate_key()?;
        let certificate = params.self_signed(&key).map_err(signing_error)?.pem();
        Ok(Self { name, identity: Identity { certificate, key: key.serialize_pem() } })
    }

    /// Signs a certificate for a process. Processes connect to each other, so they are servers and clients.
    pub fn sign_process(&self, names: &[String], days: u64) -> Result<Identity, CliError> {
        self.sign(base_params("Fulcrum process", names, days)?, &[ServerAuth, ClientAuth])
    }

    /// Signs a certificate for a client.
    pub fn sign_client(&self, days: u64) -> Result<Identity, CliError> {
        self.sign(base_params("Fulcrum client", &["fulcrum-client".to_owned()], days)?, &[ClientAuth])
    }

    fn sign(&self, mut params: CertificateParams, usages: &[ExtendedKeyUsagePurpose]) -> Result<Identity, CliError> {
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages.to_vec();

        let key = generate_key()?;
        let certificate = params.signed_by(&key, &self.issuer()?).map_err(signing_error)?.pem();
        Ok(Identity { certificate, key: key.serialize_pem() })
    }

    /// Returns what a signature needs of the authority: its name and its key.
    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, CliError> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, self.name);
        let key = KeyPair::from_pem(&self.identity.key).map_err(signing_error)?;
        Ok(Issuer::new(params, key))
    }
}

/// Creates a key on the curve P-256. The library defaults to P-384, whose handshakes take several times the CPU time.
/// After a restart, all processes connect at once, and each handshake must end within the time limit of a connection.
fn generate_key() -> Result<KeyPair, CliError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(signing_error)
}

/// Returns certificate parameters with this common name and these alternative names, valid for `days` days.
fn base_params(name: &str, names: &[String], days: u64) -> Result<CertificateParams, CliError> {
    let mut params = CertificateParams::new(names.to_vec()).map_err(signing_error)?;
    let now = date_time_ymd(1970, 1, 1) + Duration::from_millis(SystemClock.now().wall_ms);
    params.not_before = now - BACKDATING;
    params.not_after = now + DAY * u32::try_from(days).unwrap_or(u32::MAX);
    params.distinguished_name.push(DnType::CommonName, name);
    Ok(params)
}

fn signing_error(error: rcgen::Error) -> CliError {
    CliError::usage("cannot create the certificates", error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_keys_are_on_the_fast_curve() {
        let authority = Authority::generate("test", 1).unwrap();
        let signed = [authority.sign_process(&["localhost".to_owned()], 1), authority.sign_client(1)];
        for identity in signed.map(Result::unwrap).iter().chain([&authority.identity]) {
            assert_eq!(KeyPair::from_pem(&identity.key).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
        }
    }
}
