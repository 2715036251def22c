//! `fulcrum cert dev`: creates a certificate authority and certificates for processes and clients.
//!
//! The certificates are for development only, because the authority's private key is stored next to them. Only the
//! owner can read the key files. Existing files are overwritten only with `--force`.

use crate::args::{CertCommand, CertDevArgs};
use crate::context::{CommandResult, Context, print};
use crate::exit::{CliError, Exit};
use crate::output_file;
use fulcrum_api::tls::check_server_name;
use fulcrum_api::{Clock, SystemClock};
use fulcrum_server::tls::TlsConfig;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    date_time_ymd,
};
use serde_json::json;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const OPEN_TO_ALL: u32 = 0o644;
const OWNER_ONLY: u32 = 0o600;
const FOLDER_OF_OWNER: u32 = 0o700;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Certificates are backdated by one hour, because the clocks of other machines can be behind.
const HOUR: Duration = Duration::from_secs(60 * 60);
/// Names and addresses of processes on this machine.
const HERE: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Creates the certificates.
pub fn run(context: &Context, command: &CertCommand) -> CommandResult {
    let CertCommand::Dev(args) = command;
    let files = CertificatePaths::of(&args.dir);
    let made = make(args)?;
    files.write(&made, args.force)?;
    match context.json() {
        true => context.print_json(&json!({
            "ca": shown(&files.ca.0), "service": shown(&files.service.0), "client": shown(&files.client.0), "names": made.names,
        }))?,
        false => print(&usage(&files, &made, args.days))?,
    }
    Ok(Exit::Ok)
}

/// Returns the TLS configuration for a cluster that uses the files of `fulcrum cert dev` in this directory.
#[must_use]
pub fn config_of(dir: &Path) -> TlsConfig {
    let CertificatePaths { ca, service, .. } = CertificatePaths::of(dir);
    TlsConfig { cert: Some(service.0), key: Some(service.1), ca: Some(ca.0), ..TlsConfig::default() }
}

/// Returns the shell command that sets the TLS variables for a client.
#[must_use]
pub fn exports(dir: &Path) -> String {
    let CertificatePaths { ca, client, .. } = CertificatePaths::of(dir);
    let [ca, cert, key] = [&ca.0, &client.0, &client.1].map(|file| shown(file));
    format!("export FULCRUM_TLS_CA={ca} FULCRUM_TLS_CERT={cert} FULCRUM_TLS_KEY={key}")
}

fn shown(file: &Path) -> String {
    file.display().to_string()
}

/// Paths of the certificates and their private keys.
struct CertificatePaths {
    ca: (PathBuf, PathBuf),
    service: (PathBuf, PathBuf),
    client: (PathBuf, PathBuf),
}

/// PEM contents of the certificates and their private keys.
struct CertificateTexts {
    ca: (String, String),
    service: (String, String),
    client: (String, String),
    names: Vec<String>,
}

impl CertificatePaths {
    fn of(dir: &Path) -> Self {
        let pair = |name: &str| (dir.join(format!("{name}.pem")), dir.join(format!("{name}.key")));
        Self { ca: pair("ca"), service: pair("service"), client: pair("client") }
    }

    fn write(&self, made: &CertificateTexts, force: bool) -> Result<(), CliError> {
        let pairs = [(&self.ca, &made.ca), (&self.service, &made.service), (&self.client, &made.client)];
        let files = pairs
            .into_iter()
            .flat_map(|(files, texts)| [(&files.0, &texts.0, OPEN_TO_ALL), (&files.1, &texts.1, OWNER_ONLY)]);
        let files: Vec<_> = files.collect();
        let existing = files.iter().find(|(file, ..)| file.exists());
        if let Some((file, ..)) = existing.filter(|_| !force) {
            let what = format!("{} already exists", shown(file));
            let why =
                "processes and clients that use the existing certificates would reject new ones; no file was written";
            return Err(CliError::file(what, why).remedy("use another --dir, or --force to replace the certificates"));
        }
        if let Some(dir) = self.ca.0.parent() {
            let made = DirBuilder::new().recursive(true).mode(FOLDER_OF_OWNER).create(dir);
            made.map_err(|error| CliError::file(format!("cannot create {}", dir.display()), error))?;
        }
        for (file, text, mode) in files {
            output_file::write(file, text.as_bytes(), Some(mode))
                .map_err(|error| CliError::file(format!("cannot write {}", shown(file)), error))?;
        }
        Ok(())
    }
}

/// Returns certificate parameters with this common name and these alternative names, valid for `days` days.
fn params(name: &str, names: &[String], days: u64) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names.to_vec())?;
    let now = date_time_ymd(1970, 1, 1) + Duration::from_millis(SystemClock.now().wall_ms);
    params.not_before = now - HOUR;
    params.not_after = now + DAY * u32::try_from(days).unwrap_or(u32::MAX);
    params.distinguished_name.push(DnType::CommonName, name);
    Ok(params)
}

fn make(args: &CertDevArgs) -> Result<CertificateTexts, CliError> {
    let remedy = "use a DNS name or an IP address, without a port";
    for host in &args.host {
        check_server_name("--host", Some(host)).map_err(|error| CliError::usage("--host", error).remedy(remedy))?;
    }
    let role = TlsConfig::default().service_name;
    let mut names: Vec<String> = std::iter::once(role).chain(HERE.map(str::to_owned)).collect();
    names.extend(args.host.iter().cloned());
    let made = sign_all(&names, args.days);
    let (ca, service, client) = made.map_err(|error| CliError::usage("cannot create the certificates", error))?;
    Ok(CertificateTexts { ca, service, client, names })
}

type PemPair = (String, String);

fn sign_all(names: &[String], days: u64) -> Result<(PemPair, PemPair, PemPair), rcgen::Error> {
    let mut authority = params("Fulcrum development authority", &[], days)?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate()?;
    let ca = (authority.self_signed(&key)?.pem(), key.serialize_pem());
    let issuer = Issuer::new(authority, key);
    let sign = |name: &str, names: &[String], usages: &[ExtendedKeyUsagePurpose]| {
        let mut params = params(name, names, days)?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages.to_vec();
        let key = KeyPair::generate()?;
        Ok::<_, rcgen::Error>((params.signed_by(&key, &issuer)?.pem(), key.serialize_pem()))
    };
    let both = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let service = sign("Fulcrum process", names, &both)?;
    let client = sign("Fulcrum client", &["fulcrum-client".to_owned()], &both[1..])?;
    Ok((ca, service, client))
}

fn usage(files: &CertificatePaths, made: &CertificateTexts, days: u64) -> String {
    let dir = files.ca.0.parent().unwrap_or(Path::new(".")).display();
    let [ca, cert, key] = [&files.ca.0, &files.service.0, &files.service.1].map(|file| shown(file));
    format!(
        "created 3 certificates in {dir}, valid for {days} days: 'ca' for the authority, 'client' for clients, \
         'service' for all processes (names: {})\n  \
         processes: --tls-ca {ca} --tls-cert {cert} --tls-key {key}\n  clients:   {}\n",
        made.names.join(", "),
        exports(files.ca.0.parent().unwrap_or(Path::new("."))),
    )
}
