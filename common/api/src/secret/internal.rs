//! The secret that the services of a cluster send with every internal call and stream.

use crate::secret::{INTERNAL, Secret};
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

/// The internal secret as a header, if the cluster has one. `Debug` does not reveal the secret.
#[derive(Clone, Default)]
pub struct Internal(Option<MetadataValue<Ascii>>);

impl Internal {
    /// Creates the header with this secret.
    #[must_use]
    pub fn new(secret: &Secret) -> Self {
        let text = format!("Bearer {}", secret.to_text(INTERNAL));
        let mut header: Option<MetadataValue<Ascii>> = text.parse().ok();
        if let Some(header) = &mut header {
            header.set_sensitive(true);
        }
        Self(header)
    }

    /// Adds the secret to the headers of a call.
    pub fn add_to(&self, headers: &mut MetadataMap) {
        if let Some(header) = &self.0 {
            headers.insert("authorization", header.clone());
        }
    }
}

impl std::fmt::Debug for Internal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_some() { "Internal(..)" } else { "Internal(none)" })
    }
}
