//! `fulcrum cert dev`: creates a certificate authority and certificates for processes and clients.
//!
//! The certificates are for development only, because the authority's private key is stored next to them. Only the
//! owner can read the key files. Existing files are overwritten only with `--force`.

use crate::args::{CertCommand, CertDevArgs};
use crate::context::{CommandResult, Context, show_plan};
use crate::exit::{CliError, OrFail};
use crate::output_file;
use fulcrum_api::tls::check_server_name;
use fulcrum_os::{Clock, SystemClock};
use fulcrum_server::tls::TlsConfig;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use serde_json::json;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;

// Permissions of certificates, of private keys, and of their directory.
const OPEN_TO_ALL: u32 = 0o644;
const OWNER_ONLY: u32 = 0o600;
const FOLDER_OF_OWNER: u32 = 0o700;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Certificates are backdated by one hour, because the clocks of other machines can be behind.
const BACKDATING: Duration = Duration::from_secs(60 * 60);
/// Names and addresses of processes on this machine.
const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Creates the certificates.
pub fn run(context: &Context, command: &CertCommand) -> CommandResult {
    let CertCommand::Dev(args) = command;
    let remedy = "use a DNS name or an IP address, without a port";
    for host in &args.host {
        check_server_name("--host", Some(host)).map_err(|error| CliError::usage("--host", error).remedy(remedy))?;
    }

    let mut names = vec![TlsConfig::default().service_name];
    names.extend(LOCAL_NAMES.map(str::to_owned));
    names.extend(args.host.iter().cloned());
    let signed =
        sign_all(&names, args.days).map_err(|error| CliError::usage("cannot create the certificates", error))?;
    write(args, signed)?;

    let ca = path_text(&args.dir, "ca.pem");
    let service = path_text(&args.dir, "service.pem");
    let key = path_text(&args.dir, "service.key");
    let client = path_text(&args.dir, "client.pem");
    let text = format!(
        "created 3 certificates in {}, valid for {} days: 'ca' for the authority, 'client' for clients, \
         'service' for all processes (names: {})\n  \
         processes: --tls-ca {ca} --tls-cert {service} --tls-key {key}\n  clients:   {}\n",
        args.dir.display(),
        args.days,
        names.join(", "),
        exports(&args.dir),
    );
    context.show(json!({"ca": ca, "service": service, "client": client, "names": names}), text)
}

/// Returns the TLS configuration for a cluster that uses the files of `fulcrum cert dev` in this directory.
#[must_use]
pub fn config_of(dir: &Path) -> TlsConfig {
    TlsConfig {
        cert: Some(dir.join("service.pem")),
        key: Some(dir.join("service.key")),
        ca: Some(dir.join("ca.pem")),
        ..TlsConfig::default()
    }
}

/// Returns the shell command that sets the TLS variables for a client.
#[must_use]
pub fn exports(dir: &Path) -> String {
    let ca = path_text(dir, "ca.pem");
    let cert = path_text(dir, "client.pem");
    let key = path_text(dir, "client.key");
    format!("export FULCRUM_TLS_CA={ca} FULCRUM_TLS_CERT={cert} FULCRUM_TLS_KEY={key}")
}

fn path_text(dir: &Path, file: &str) -> String {
    dir.join(file).display().to_string()
}

/// A certificate or a private key.
struct PemFile {
    name: String,
    text: String,
    permissions: u32,
}

fn pem_files(name: &str, certificate: &Certificate, key: &KeyPair) -> [PemFile; 2] {
    [
        PemFile { name: format!("{name}.pem"), text: certificate.pem(), permissions: OPEN_TO_ALL },
        PemFile { name: format!("{name}.key"), text: key.serialize_pem(), permissions: OWNER_ONLY },
    ]
}

/// Writes the files. Without `--force`, writes none if any of them exists.
fn write(args: &CertDevArgs, files: Vec<PemFile>) -> Result<(), CliError> {
    let existing: Vec<_> = files.iter().map(|file| args.dir.join(&file.name)).filter(|path| path.exists()).collect();
    if !args.force
        && let Some(path) = existing.first()
    {
        let what = format!("{} already exists", path.display());
        let why = "processes and clients that use the existing certificates would reject new ones; no file was written";
        return Err(CliError::file(what, why).remedy("use another --dir, or --force to replace the certificates"));
    }
    for path in existing {
        show_plan(format!("replace {}", path.display()));
    }

    DirBuilder::new()
        .recursive(true)
        .mode(FOLDER_OF_OWNER)
        .create(&args.dir)
        .or_fail(format!("cannot create {}", args.dir.display()))?;
    for file in files {
        let path = args.dir.join(&file.name);
        output_file::write(&path, file.text.as_bytes(), Some(file.permissions))
            .or_fail(format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Returns certificate parameters with this common name and these alternative names, valid for `days` days.
fn base_params(name: &str, names: &[String], days: u64) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names.to_vec())?;
    let now = date_time_ymd(1970, 1, 1) + Duration::from_millis(SystemClock.now().wall_ms);
    params.not_before = now - BACKDATING;
    params.not_after = now + DAY * u32::try_from(days).unwrap_or(u32::MAX);
    params.distinguished_name.push(DnType::CommonName, name);
    Ok(params)
}

/// Creates the certificates of the authority, of the processes and of the clients.
fn sign_all(names: &[String], days: u64) -> Result<Vec<PemFile>, rcgen::Error> {
    let mut authority = base_params("Fulcrum development authority", &[], days)?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate()?;
    let mut files = Vec::from(pem_files("ca", &authority.self_signed(&key)?, &key));
    let issuer = Issuer::new(authority, key);

    // Processes also connect to each other, so they are servers and clients.
    let mut service = base_params("Fulcrum process", names, days)?;
    service.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let mut client = base_params("Fulcrum client", &["fulcrum-client".to_owned()], days)?;
    client.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];

    for (name, mut params) in [("service", service), ("client", client)] {
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let key = KeyPair::generate()?;
        files.extend(pem_files(name, &params.signed_by(&key, &issuer)?, &key));
    }
    Ok(files)
}
