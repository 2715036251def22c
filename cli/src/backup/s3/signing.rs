//! SHA-256 and its HMAC, with which `object_store` signs requests.
//!
//! The feature `ring` of `object_store` changes the features of that crate. Cargo would then compile the TLS libraries
//! and all services once for builds with `fulcrum`, and again for builds without it.

use object_store::client::{CryptoProvider, DigestAlgorithm, DigestContext, HmacContext, Signer, SigningAlgorithm};
use object_store::{Error, Result};
use ring::{digest, hmac};

#[derive(Debug)]
pub(super) struct Ring;

/// The state of a computation, and room for its result.
struct Hashing<C>(C, Vec<u8>);

fn unsupported(algorithm: impl std::fmt::Debug) -> Error {
    Error::NotSupported { source: format!("the algorithm {algorithm:?}").into() }
}

impl CryptoProvider for Ring {
    fn digest(&self, algorithm: DigestAlgorithm) -> Result<Box<dyn DigestContext>> {
        if algorithm != DigestAlgorithm::Sha256 {
            return Err(unsupported(algorithm));
        }
        Ok(Box::new(Hashing(digest::Context::new(&digest::SHA256), Vec::new())))
    }

    fn hmac(&self, algorithm: DigestAlgorithm, secret: &[u8]) -> Result<Box<dyn HmacContext>> {
        if algorithm != DigestAlgorithm::Sha256 {
            return Err(unsupported(algorithm));
        }
        Ok(Box::new(Hashing(hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret)), Vec::new())))
    }

    fn sign(&self, algorithm: SigningAlgorithm, _: &[u8]) -> Result<Box<dyn Signer>> {
        Err(unsupported(algorithm))
    }
}

impl DigestContext for Hashing<digest::Context> {
    fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    fn finish(&mut self) -> Result<&[u8]> {
        self.1 = self.0.clone().finish().as_ref().to_vec();
        Ok(&self.1)
    }
}

impl HmacContext for Hashing<hmac::Context> {
    fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    fn finish(&mut self) -> Result<&[u8]> {
        self.1 = self.0.clone().sign().as_ref().to_vec();
        Ok(&self.1)
    }
}
