//! Copies the client certificate that the chart has created to this machine.

use super::command::Release;
use anyhow::{Context, Result};
use fulcrum_client::Tls;
use serde_json::Value;
use tempfile::TempDir;

const FILES: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];

/// The files of a client. They are deleted with this value.
pub(super) struct ClientCertificate(TempDir);

impl ClientCertificate {
    /// Returns `None` if the release is open.
    pub(super) async fn of(release: &Release) -> Result<Option<Self>> {
        let selector = format!("app.kubernetes.io/instance={},app.kubernetes.io/component=setup", release.name);
        let accounts: Value =
            release.get(&format!("namespaces/{}/serviceaccounts?labelSelector={selector}", release.namespace)).await?;
        let account = accounts["items"][0]["metadata"]["name"].as_str();
        let Some(prefix) = account.and_then(|name| name.strip_suffix("-setup")) else { return Ok(None) };

        let folder = tempfile::tempdir().context("cannot create a folder for the client certificate")?;
        for file in FILES {
            let template = format!("--template={{{{index .data \"{file}\" | base64decode}}}}");
            let text = release.kubectl(&["get", "secret", &format!("{prefix}-client"), &template]).await?;
            std::fs::write(folder.path().join(file), text).with_context(|| format!("cannot write {file}"))?;
        }
        Ok(Some(Self(folder)))
    }

    /// The routers' certificate lacks the addresses of the machines, so the client expects its role.
    pub(super) fn tls(&self) -> Tls {
        let [authority, certificate, key] = FILES.map(|file| self.0.path().join(file));
        Tls::by(authority).certificate(certificate, key).server_name("fulcrum-service")
    }
}
