//! `fulcrum cert dev`: creates a certificate authority and certificates for processes and clients.
//!
//! The certificates are for development only, because the authority's private key is stored next to them. Only the
//! owner can read the key files. Existing files are overwritten only with `--force`.

use crate::args::{CertCommand, CertDevArgs};
use crate::context::{CommandResult, Context, show_plan};
use crate::exit::{CliError, OrFail};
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
use std::path::Path;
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
    let remedy = "use a DNS name or an IP address, without a port";
    for host in &args.host {
        check_server_name("--host", Some(host)).map_err(|error| CliError::usage("--host", error).remedy(remedy))?;
    }
    let mut names = vec![TlsConfig::default().service_name];
    names.extend(HERE.map(str::to_owned));
    names.extend(args.host.iter().cloned());
    let signed =
        sign_all(&names, args.days).map_err(|error| CliError::usage("cannot create the certificates", error))?;
    write(args, signed)?;
    let [ca, service, key, client] =
        ["ca.pem", "service.pem", "service.key", "client.pem"].map(|file| shown(&args.dir, file));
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
    let [cert, key, ca] = ["service.pem", "service.key", "ca.pem"].map(|file| Some(dir.join(file)));
    TlsConfig { cert, key, ca, ..TlsConfig::default() }
}

/// Returns the shell command that sets the TLS variables for a client.
#[must_use]
pub fn exports(dir: &Path) -> String {
    let [ca, cert, key] = ["ca.pem", "client.pem", "client.key"].map(|file| shown(dir, file));
    format!("export FULCRUM_TLS_CA={ca} FULCRUM_TLS_CERT={cert} FULCRUM_TLS_KEY={key}")
}

fn shown(dir: &Path, file: &str) -> String {
    dir.join(file).display().to_string()
}

/// A certificate and its private key, as PEM.
type PemPair = (String, String);

/// Writes the pairs that [`sign_all`] returns.
fn write(args: &CertDevArgs, signed: [PemPair; 3]) -> Result<(), CliError> {
    let mut files = Vec::new();
    for (name, (certificate, key)) in ["ca", "service", "client"].into_iter().zip(signed) {
        files.push((args.dir.join(format!("{name}.pem")), certificate, OPEN_TO_ALL));
        files.push((args.dir.join(format!("{name}.key")), key, OWNER_ONLY));
    }
    if let Some((file, ..)) = files.iter().find(|(file, ..)| file.exists() && !args.force) {
        let what = format!("{} already exists", file.display());
        let why = "processes and clients that use the existing certificates would reject new ones; no file was written";
        return Err(CliError::file(what, why).remedy("use another --dir, or --force to replace the certificates"));
    }
    for (file, ..) in files.iter().filter(|(file, ..)| file.exists()) {
        show_plan(format!("replace {}", file.display()));
    }
    DirBuilder::new()
        .recursive(true)
        .mode(FOLDER_OF_OWNER)
        .create(&args.dir)
        .or_fail(format!("cannot create {}", args.dir.display()))?;
    for (file, text, mode) in files {
        output_file::write(&file, text.as_bytes(), Some(mode)).or_fail(format!("cannot write {}", file.display()))?;
    }
    Ok(())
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

/// Creates the certificates of the authority, of the processes and of the clients.
fn sign_all(names: &[String], days: u64) -> Result<[PemPair; 3], rcgen::Error> {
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
    Ok([ca, service, client])
}
