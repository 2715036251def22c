//! `fulcrum cert dev`: creates a certificate authority and certificates for processes and clients.
//!
//! The certificates are for development only, because the authority's private key is stored next to them. Only the
//! owner can read the key files. Existing files are overwritten only with `--force`.

use crate::args::{CertCommand, CertDevArgs};
use crate::certificates::{Authority, Identity, LOCAL_NAMES};
use crate::context::{CommandResult, Context, show_plan};
use crate::exit::{CliError, OrFail};
use crate::output_file;
use crate::render::{shell_quote, visible_path};
use fulcrum_api::tls::check_server_name;
use fulcrum_server::tls::TlsConfig;
use serde_json::json;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

// Permissions of certificates, of private keys, and of their directory.
const OPEN_TO_ALL: u32 = 0o644;
const OWNER_ONLY: u32 = 0o600;
const FOLDER_OF_OWNER: u32 = 0o700;

/// Creates the certificates.
pub fn run(context: &Context, command: &CertCommand) -> CommandResult {
    let CertCommand::Dev(args) = command;
    let remedy = "use a DNS name or an IP address, without a port";
    for host in &args.host {
        check_server_name("--host", Some(host)).map_err(|error| CliError::usage("--host", error).remedy(remedy))?;
    }

    // All processes share one certificate. It has their role, the local names, and the names of `--host`.
    let mut names = vec![TlsConfig::default().service_name];
    names.extend(LOCAL_NAMES.map(str::to_owned));
    names.extend(args.host.iter().cloned());
    write(args, sign_all(&names, args.days)?)?;

    // Tell the user which flags and variables need these files.
    let path = |file| args.dir.join(file);
    let [ca, service, key] = ["ca.pem", "service.pem", "service.key"].map(path).map(shell_quote);
    let text = format!(
        "created 3 certificates in {}, valid for {} days: 'ca' for the authority, 'client' for clients, \
         'service' for all processes (names: {})\n  \
         processes: --tls-ca {ca} --tls-cert {service} --tls-key {key}\n  clients:   {}\n",
        visible_path(&args.dir),
        args.days,
        names.join(", "),
        exports(&args.dir),
    );
    let [ca, service, client] = ["ca.pem", "service.pem", "client.pem"].map(|file| path(file).display().to_string());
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
    let [ca, cert, key] = ["ca.pem", "client.pem", "client.key"].map(|file| shell_quote(dir.join(file)));
    format!("export FULCRUM_TLS_CA={ca} FULCRUM_TLS_CERT={cert} FULCRUM_TLS_KEY={key}")
}

/// A certificate or a private key.
struct PemFile {
    name: String,
    text: String,
    permissions: u32,
}

fn pem_files(name: &str, identity: Identity) -> [PemFile; 2] {
    [
        PemFile { name: format!("{name}.pem"), text: identity.certificate, permissions: OPEN_TO_ALL },
        PemFile { name: format!("{name}.key"), text: identity.key, permissions: OWNER_ONLY },
    ]
}

/// Writes the files. Without `--force`, writes none if any of them exists.
fn write(args: &CertDevArgs, files: Vec<PemFile>) -> Result<(), CliError> {
    // Check all files first, because a mix of old and new ones would not work together.
    let existing: Vec<_> = files.iter().map(|file| args.dir.join(&file.name)).filter(|path| path.exists()).collect();
    if !args.force
        && let Some(path) = existing.first()
    {
        let what = format!("{} already exists", path.display());
        let why = "processes and clients that use the existing certificates would reject new ones; no file was written";
        return Err(CliError::file(what, why).remedy("use another --dir, or --force to replace the certificates"));
    }
    for path in existing {
        show_plan(format!("replace {}", visible_path(&path)));
    }

    // The directory holds private keys, so only its owner may enter a new one.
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

/// Creates the certificates of the authority, of the processes and of the clients.
fn sign_all(names: &[String], days: u64) -> Result<Vec<PemFile>, CliError> {
    let authority = Authority::generate("Fulcrum development authority", days)?;
    let service = authority.sign_process(names, days)?;
    let client = authority.sign_client(days)?;

    let files = [pem_files("ca", authority.identity), pem_files("service", service), pem_files("client", client)];
    Ok(files.into_iter().flatten().collect())
}
