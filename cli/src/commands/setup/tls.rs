//! The certificates that `fulcrum setup` writes.
//!
//! etcd has an authority of its own, because it gives full access to every certificate that its authority has signed.
//! With a common authority, any client could write to etcd, and create a token there.

use super::folder::Folder;
use crate::args::Machine;
use crate::certificates::{Authority, Identity, LOCAL_NAMES};
use crate::exit::CliError;
use fulcrum_server::tls::TlsConfig;

/// Validity of the authorities.
const AUTHORITY_DAYS: u64 = 20 * 365;

// Common names of the authorities. If they change, existing clusters reject their renewed certificates.
const FULCRUM_NAME: &str = "Fulcrum authority";
const ETCD_NAME: &str = "Fulcrum etcd authority";

/// The two certificate authorities of a cluster.
pub(super) struct Authorities {
    pub fulcrum: Authority,
    pub etcd: Authority,
}

impl Authorities {
    pub(super) fn generate() -> Result<Self, CliError> {
        Ok(Self {
            fulcrum: Authority::generate(FULCRUM_NAME, AUTHORITY_DAYS)?,
            etcd: Authority::generate(ETCD_NAME, AUTHORITY_DAYS)?,
        })
    }

    /// The names and contents of the files that store the authorities.
    pub(super) fn files(&self) -> [(&'static str, &str); 4] {
        [
            ("ca.key", &self.fulcrum.identity.key),
            ("ca.pem", &self.fulcrum.identity.certificate),
            ("etcd-ca.key", &self.etcd.identity.key),
            ("etcd-ca.pem", &self.etcd.identity.certificate),
        ]
    }

    /// Loads the authorities. `read` returns the contents of one of their [files](Self::files).
    pub(super) fn from_files(read: impl Fn(&str) -> Result<String, CliError>) -> Result<Self, CliError> {
        let load = |name, file| -> Result<Authority, CliError> {
            let identity = Identity { certificate: read(&format!("{file}.pem"))?, key: read(&format!("{file}.key"))? };
            Ok(Authority { name, identity })
        };
        Ok(Self { fulcrum: load(FULCRUM_NAME, "ca")?, etcd: load(ETCD_NAME, "etcd-ca")? })
    }

    /// Generates the authorities, and stores them in `folder`.
    pub(super) fn create(folder: &Folder) -> Result<Self, CliError> {
        let authorities = Self::generate()?;
        for (name, text) in authorities.files() {
            folder.write(name, text)?;
        }
        Ok(authorities)
    }

    pub(super) fn load(folder: &Folder) -> Result<Self, CliError> {
        Self::from_files(|name| folder.read(name))
    }

    /// Writes a new certificate of each authority to the folder of a machine.
    pub(super) fn issue_to_machine(&self, folder: &Folder, machine: &Machine, days: u64) -> Result<(), CliError> {
        let folder = folder.child("tls");
        let mut names = vec![machine.host.clone()];
        names.extend(LOCAL_NAMES.map(str::to_owned));

        folder.write("etcd-ca.pem", &self.etcd.identity.certificate)?;
        write_identity(&folder, "etcd", &self.etcd.sign_process(&names, days)?)?;

        // This name distinguishes the cluster's own processes from clients.
        names.push(TlsConfig::default().service_name);
        folder.write("ca.pem", &self.fulcrum.identity.certificate)?;
        write_identity(&folder, "service", &self.fulcrum.sign_process(&names, days)?)
    }

    /// Writes a new certificate to the folder of the client.
    pub(super) fn issue_to_client(&self, folder: &Folder, days: u64) -> Result<(), CliError> {
        let folder = folder.child("tls");
        folder.write("ca.pem", &self.fulcrum.identity.certificate)?;
        write_identity(&folder, "client", &self.fulcrum.sign_client(days)?)
    }
}

fn write_identity(folder: &Folder, name: &str, identity: &Identity) -> Result<(), CliError> {
    folder.write(&format!("{name}.key"), &identity.key)?;
    folder.write(&format!("{name}.pem"), &identity.certificate)
}
