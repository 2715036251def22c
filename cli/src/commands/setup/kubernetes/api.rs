//! Calls to the Kubernetes API, with the service account of this pod.

use super::failure;
use crate::exit::{CliError, OrFail};
use crate::text_input;
use anyhow::{Context, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use fulcrum_api::tls::material::{self, Contents};
use reqwest::{Client, Method, RequestBuilder, StatusCode};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(10);

/// The parts of a Secret that this program uses.
#[derive(Clone, Debug, Default)]
pub(super) struct Secret {
    pub annotations: BTreeMap<String, String>,
    pub data: BTreeMap<String, String>,
    pub is_immutable: bool,
    /// Kubernetes deletes the Secret when all its owners are gone. A Secret without owners stays.
    pub owners: Vec<Value>,
}

/// An object of another kind.
pub(super) struct Object {
    pub created: SystemTime,
    /// Whether its specification has changed since then.
    pub was_changed: bool,
    pub has_ready_pods: bool,
    /// The form in which a Secret names it as an owner.
    pub reference: Value,
}

/// The objects of one release. Methods take the part of a name that follows `RELEASE-`.
pub(super) struct Api {
    pub http: Client,
    /// The URL of the API, without a path.
    origin: String,
    namespace: String,
    token: String,
    release: String,
}

impl Api {
    pub(super) fn of_pod(release: &str) -> Result<Self, CliError> {
        const WHAT: &str = "cannot use the service account of this pod";
        let account = Path::new(ACCOUNT);
        let read = |name| text_input::read(&account.join(name)).or_fail(WHAT);
        let token = read("token").map_err(|error| error.remedy("run this command in the pod RELEASE-setup"))?;
        let namespace = read("namespace")?;
        let variable = |name| std::env::var(name).map_err(|error| failure(format!("cannot read {name}"), error));
        let origin = origin(&variable("KUBERNETES_SERVICE_HOST")?, &variable("KUBERNETES_SERVICE_PORT")?);

        let tls = Contents::read(&account.join("ca.crt"), None).and_then(|contents| material::client(&contents));
        let mut tls = tls.map_err(|error| failure(WHAT, error))?.as_ref().clone();
        // This client speaks only HTTP/1.1.
        tls.alpn_protocols.clear();
        let http = Client::builder().tls_backend_preconfigured(tls).no_proxy().timeout(TIMEOUT).build();
        let http = http.map_err(|error| failure(WHAT, error))?;
        Ok(Self { http, origin, namespace, token, release: release.into() })
    }

    pub(super) fn name(&self, suffix: &str) -> String {
        format!("{}-{suffix}", self.release)
    }

    /// Returns an object if it exists. Takes its whole name.
    pub(super) async fn object(&self, resource: &str, name: &str) -> Result<Option<Object>, CliError> {
        let Some(object) = self.call(Method::GET, resource, name, None).await? else { return Ok(None) };
        let created = humantime::parse_rfc3339(object["metadata"]["creationTimestamp"].as_str().unwrap_or_default());
        let created = created.map_err(|error| failure(format!("cannot read the age of {name}"), error))?;
        let reference = json!({
            "apiVersion": object["apiVersion"], "kind": object["kind"], "name": name, "uid": object["metadata"]["uid"],
        });
        let was_changed = object["metadata"]["generation"].as_u64() > Some(1);
        let has_ready_pods = object["status"]["readyReplicas"].as_u64() > Some(0);
        Ok(Some(Object { created, was_changed, has_ready_pods, reference }))
    }

    pub(super) async fn secret(&self, suffix: &str) -> Result<Option<Secret>, CliError> {
        let name = self.name(suffix);
        let Some(object) = self.call(Method::GET, "secrets", &name, None).await? else { return Ok(None) };
        decode(&object).map(Some).map_err(|error| failure(format!("cannot read the Secret {name}"), error))
    }

    /// Creates or replaces a Secret by server-side apply. Unlike with a POST, a Role can limit that to certain names.
    pub(super) async fn write(&self, suffix: &str, secret: &Secret) -> Result<(), CliError> {
        let name = self.name(suffix);
        let data: BTreeMap<_, _> = secret.data.iter().map(|(key, text)| (key, BASE64_STANDARD.encode(text))).collect();
        // Argo CD would prune a Secret with the label app.kubernetes.io/instance.
        let metadata = json!({
            "name": name, "labels": {"fulcrum/setup": self.release},
            "annotations": secret.annotations, "ownerReferences": secret.owners,
        });
        let object = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data, "immutable": secret.is_immutable,
        });
        let written = self.call(Method::PATCH, "secrets", &name, Some(object)).await?;
        written.map(drop).ok_or_else(|| failure(format!("cannot write the Secret {name}"), "its namespace is gone"))
    }

    pub(super) async fn delete(&self, suffix: &str) -> Result<(), CliError> {
        self.call(Method::DELETE, "secrets", &self.name(suffix), None).await.map(drop)
    }

    async fn call(
        &self,
        method: Method,
        resource: &str,
        name: &str,
        applied: Option<Value>,
    ) -> Result<Option<Value>, CliError> {
        let what = format!("the request {method} {resource}/{name} failed");
        let query = if applied.is_some() { "?fieldManager=fulcrum&force=true" } else { "" };
        let group = if resource == "statefulsets" { "apis/apps/v1" } else { "api/v1" };
        let url = format!("{}/{group}/namespaces/{}/{resource}/{name}{query}", self.origin, self.namespace);
        let mut request = self.http.request(method, url).bearer_auth(&self.token);
        if let Some(object) = applied {
            request = request.header("content-type", "application/apply-patch+yaml").body(object.to_string());
        }
        send(request).await.map_err(|error| {
            failure(what, format!("{error:#}"))
                .remedy("check this pod's Role and its route to the Kubernetes API; the command can be repeated")
        })
    }
}

/// Kubernetes promises a certificate of its API only for this host, and not for `kubernetes.default.svc`.
fn origin(host: &str, port: &str) -> String {
    let is_ipv6 = host.contains(':');
    if is_ipv6 { format!("https://[{host}]:{port}") } else { format!("https://{host}:{port}") }
}

/// Sends a request, and returns the JSON of its response. `None` stands for the status 404.
pub(super) async fn send(request: RequestBuilder) -> anyhow::Result<Option<Value>> {
    let response = request.send().await?;
    let status = response.status();
    if status == StatusCode::NOT_FOUND {
        return Ok(None);
    }
    let body = response.text().await?;
    if !status.is_success() {
        bail!("{status}: {}", body.trim());
    }
    Ok(Some(serde_json::from_str(&body)?))
}

fn decode(object: &Value) -> anyhow::Result<Secret> {
    let texts = |map: &Value| serde_json::from_value::<Option<BTreeMap<String, String>>>(map.clone());
    let mut data = texts(&object["data"])?.unwrap_or_default();
    for (key, text) in &mut data {
        *text = String::from_utf8(BASE64_STANDARD.decode(&text)?).with_context(|| format!("{key} is no text"))?;
    }
    let annotations = texts(&object["metadata"]["annotations"])?.unwrap_or_default();
    Ok(Secret { annotations, data, ..Secret::default() })
}

#[cfg(test)]
mod tests {
    use super::origin;

    #[test]
    fn the_api_can_have_a_name_or_an_address_of_either_family() {
        assert_eq!(origin("10.96.0.1", "443"), "https://10.96.0.1:443");
        assert_eq!(origin("fd00:10:96::1", "443"), "https://[fd00:10:96::1]:443");
        assert_eq!(origin("api.example.com", "6443"), "https://api.example.com:6443");
    }
}
