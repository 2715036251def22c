//! The secret that the services of a cluster send with every internal call and stream.

use crate::secret::{INTERNAL, Secret};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// An interceptor that adds the internal secret to each call to another service. Does nothing if the cluster has no
/// secret. `Debug` does not reveal the secret.
#[derive(Clone, Default)]
pub struct Internal(Option<MetadataValue<Ascii>>);

impl Internal {
    /// Creates the interceptor that sends this secret.
    #[must_use]
    pub fn new(secret: &Secret) -> Self {
        let text = format!("Bearer {}", secret.to_text(INTERNAL));
        let mut header: Option<MetadataValue<Ascii>> = text.parse().ok();
        if let Some(header) = &mut header {
            header.set_sensitive(true);
        }
        Self(header)
    }
}

impl std::fmt::Debug for Internal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_some() { "Internal(..)" } else { "Internal(none)" })
    }
}

impl Interceptor for Internal {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(header) = &self.0 {
            request.metadata_mut().insert("authorization", header.clone());
        }
        Ok(request)
    }
}
