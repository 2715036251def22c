//! Certificates for tests: a private certificate authority and the certificates that it signs.
//!
//! The functions panic if they cannot write a file.

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use std::path::{Path, PathBuf};

/// A certificate authority. Its certificate is in a file.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    folder: PathBuf,
}

/// Files of a signed certificate.
#[derive(Clone, Debug)]
pub struct Signed {
    /// The certificate.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// Validity of a certificate at the time of the test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holds {
    /// Valid.
    Now,
    /// Expired.
    Expired,
    /// Not valid yet.
    NotYet,
}

impl Authority {
    /// Creates a certificate authority named after `folder`, and writes its files there.
    pub fn new(folder: &Path) -> Self {
        Self::create(folder, None)
    }

    /// Creates an intermediate authority below this one. Its file lacks the certificate of this one.
    pub fn intermediate(&self, folder: &Path) -> Self {
        Self::create(folder, Some(self))
    }

    fn create(folder: &Path, parent: Option<&Self>) -> Self {
        std::fs::create_dir_all(folder).unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let name = folder.file_name().unwrap_or_default().to_string_lossy();
        params.distinguished_name.push(DnType::CommonName, name.as_ref());
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer).unwrap(),
            None => params.self_signed(&key).unwrap(),
        };
        std::fs::write(folder.join("authority.pem"), certificate.pem()).unwrap();
        Self { issuer: Issuer::new(params, key), folder: folder.to_owned() }
    }

    /// The authority's own certificate.
    pub fn file(&self) -> PathBuf {
        self.folder.join("authority.pem")
    }

    /// Signs a certificate for `names` that is valid for both servers and clients. `file` is the base name of the
    /// certificate and key files.
    pub fn sign(&self, file: &str, names: &[&str], holds: Holds) -> Signed {
        let usages = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.sign_for(&usages, file, names, holds)
    }

    /// Signs a certificate for clients only.
    pub fn sign_for_clients(&self, file: &str, names: &[&str], holds: Holds) -> Signed {
        self.sign_for(&[ExtendedKeyUsagePurpose::ClientAuth], file, names, holds)
    }

    /// Signs a certificate for servers only.
    pub fn sign_for_servers(&self, file: &str, names: &[&str], holds: Holds) -> Signed {
        self.sign_for(&[ExtendedKeyUsagePurpose::ServerAuth], file, names, holds)
    }

    fn sign_for(&self, usages: &[ExtendedKeyUsagePurpose], file: &str, names: &[&str], holds: Holds) -> Signed {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name.push(DnType::CommonName, file);
        params.extended_key_usages = usages.to_vec();
        match holds {
            Holds::Now => {}
            Holds::Expired => params.not_after = date_time_ymd(2001, 1, 1),
            Holds::NotYet => params.not_before = date_time_ymd(2999, 1, 1),
        }
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let signed = Signed {
            certificate: self.folder.join(format!("{file}.pem")),
            key: self.folder.join(format!("{file}.key")),
        };
        std::fs::write(&signed.certificate, certificate.pem()).unwrap();
        std::fs::write(&signed.key, key.serialize_pem()).unwrap();
        signed
    }
}
