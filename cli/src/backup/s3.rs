//! Backups in S3 and compatible object storage.
//!
//! Each file is one object, which one request writes. An interrupted backup therefore leaves no multipart upload. The
//! server needs no conditional writes, but its listings must include all completed writes.
//!
//! Object storage cannot rename a directory, so a backup is written in place. It first reserves its prefix with a
//! **claim**: an empty object with a random name. [`Storage`] blocks, so the client has a runtime of its own.

mod retries;

use super::file::ARCHIVED;
use super::storage::{CLAIM, Directory, Entry, Listing, Storage, already_exists, is_clutter};
use anyhow::{anyhow, bail};
use bytes::Bytes;
use fulcrum_api::tls::material;
use fulcrum_os::entropy::random_u64;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::path::Path;
use object_store::{BackoffConfig, ClientConfigKey, ObjectStore, ObjectStoreExt, RetryConfig};
use retries::{ReclassifyingConnector, is_certificate_problem, root_cause};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{env, fmt, future, thread};
use tokio::runtime::{Builder, Handle};
use tokio::sync::Semaphore;

/// The client repeats a failed request for this long, so that a backup survives a restart of the server.
const RETRY_FOR: Duration = Duration::from_secs(60);
/// Maximum size of the uploads in flight to one directory. They share the link, and each attempt has the library's time
/// limit of 30 s. The link must therefore carry about 300 kB/s.
const UPLOAD_BYTES_MAX: usize = super::writer::FILE_BYTES;
/// Shortest and longest pause between two attempts.
const PAUSES: Range<Duration> = Duration::from_millis(250)..Duration::from_secs(4);
/// Time limit for the first credentials. Outside a cloud, the service that provides them never answers.
const CREDENTIALS_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent deletes.
const CONCURRENT_DELETES: usize = 16;

/// A prefix in a bucket.
#[derive(Clone)]
struct Prefix {
    store: AmazonS3,
    runtime: Handle,
    bucket: String,
    path: Path,
    /// Set when a search has found credentials. It precedes the first request.
    credentials_check: Arc<OnceLock<()>>,
    /// Has a permit for each byte that uploads may add.
    uploads: Arc<Semaphore>,
}

/// The HTTP client uses the default cryptography provider of the process.
fn install_default_provider() {
    // The call fails only if a provider is installed already.
    let _ = Arc::unwrap_or_clone(material::provider()).install_default();
}

/// Returns the directory for `BUCKET/PREFIX`. The `AWS_*` variables configure the client.
pub(super) fn open(location: &str) -> anyhow::Result<Directory> {
    let (bucket, path) = location.split_once('/').unwrap_or((location, ""));
    if bucket.is_empty() || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)) {
        // The text can be the start of `KEY:SECRET@BUCKET`, in which the secret is no longer recognisable.
        bail!("the name of the bucket is invalid; use s3://BUCKET/PREFIX");
    }
    let path = Path::parse(path)?;
    Ok(Arc::new(Prefix::new(build_client(bucket)?, bucket, path)?))
}

/// Creates a client that trusts the certificate authorities of the system, or on Linux those in `SSL_CERT_FILE`.
fn build_client(bucket: &str) -> anyhow::Result<AmazonS3> {
    install_default_provider();

    // Only the time limits the retries, not their number.
    let backoff = BackoffConfig { init_backoff: PAUSES.start, max_backoff: PAUSES.end, base: 2.0 };
    let retry = RetryConfig { backoff, max_retries: usize::MAX, retry_timeout: RETRY_FOR };
    let builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_retry(retry)
        // A bucket with Object Lock rejects uploads without a checksum.
        .with_checksum_algorithm(Checksum::SHA256)
        .with_http_connector(ReclassifyingConnector);
    check_profile(&builder)?;

    // The endpoint's scheme decides whether the client needs certificate authorities.
    let is_plain_http = match builder.get_config_value(&AmazonS3ConfigKey::Endpoint) {
        None => false,
        Some(endpoint) if endpoint.starts_with("https://") => false,
        Some(endpoint) if endpoint.starts_with("http://") => true,
        Some(endpoint) => bail!("AWS_ENDPOINT is '{endpoint}', but must start with https:// or http://"),
    };

    // The builder fails on a system without certificate authorities, although plain HTTP needs none.
    let mut client = builder.clone().build();
    if client.is_err() && is_plain_http {
        client = builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates), "true").build();
    }
    client.map_err(|error| anyhow!("{}; check the AWS_* variables", describe(&error)))
}

/// Fails if the client would ignore a profile, and take the role of the pod or machine. That role can belong to another
/// account. Keys in the variables take precedence over a profile, as in Amazon's own tools.
fn check_profile(builder: &AmazonS3Builder) -> anyhow::Result<()> {
    if builder.get_config_value(&AmazonS3ConfigKey::AccessKeyId).is_some() || is_unsigned(builder) {
        return Ok(());
    }
    for variable in ["AWS_PROFILE", "AWS_DEFAULT_PROFILE"] {
        if env::var_os(variable).is_some_and(|profile| !profile.is_empty()) {
            bail!(
                "{variable} is set, but this command reads no profiles; no request was sent; set the profile's keys \
                 with `eval \"$(aws configure export-credentials --format env)\"`, or unset {variable} to use the \
                 role of the pod or machine"
            );
        }
    }
    Ok(())
}

/// Whether the requests need no credentials.
fn is_unsigned(builder: &AmazonS3Builder) -> bool {
    builder.get_config_value(&AmazonS3ConfigKey::SkipSignature).as_deref() == Some("true")
}

/// Describes an error with its root cause, which the HTTP client omits. Adds the remedy for a wrong TLS setting.
fn describe(error: &object_store::Error) -> String {
    let cause = root_cause(error);
    let mut text = error.to_string();
    if !text.contains(&cause) {
        text += &format!(": {cause}");
    }

    if is_certificate_problem(&cause) {
        text += "; install the package ca-certificates, or set SSL_CERT_FILE to the file of the server's authority \
                 (on macOS, add it to the keychain)";
    } else if cause.contains("URL scheme is not allowed") {
        text += "; use an https:// endpoint, or an http:// endpoint with AWS_ALLOW_HTTP=true";
    }
    text
}

/// Returns one sentence for a response which shows that the bucket or the credentials are wrong.
fn explain_wrong_setting(bucket: &str, error: &object_store::Error) -> Option<String> {
    // The library provides the server's XML only as part of its message.
    let message = describe(error);
    let (_, rest) = message.split_once("<Code>")?;
    let (code, _) = rest.split_once("</Code>")?;

    let explanation = match code {
        "NoSuchBucket" => format!("the bucket '{bucket}' does not exist; create it, or correct its name"),
        "InvalidAccessKeyId" => "the server does not know the access key; check AWS_ACCESS_KEY_ID".to_owned(),
        "SignatureDoesNotMatch" => "the server rejects the secret key; check AWS_SECRET_ACCESS_KEY".to_owned(),
        "ExpiredToken" | "InvalidToken" => "the server rejects the session token; renew AWS_SESSION_TOKEN".to_owned(),
        _ => return None,
    };
    Some(explanation)
}

/// Checks that the variables, the pod or the machine provide credentials.
async fn check_credentials(store: &AmazonS3) -> anyhow::Result<()> {
    if is_unsigned(&AmazonS3Builder::from_env()) {
        return Ok(());
    }

    let reason = match tokio::time::timeout(CREDENTIALS_TIMEOUT, store.credentials().get_credential()).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => root_cause(&error).split_whitespace().collect::<Vec<_>>().join(" "),
        Err(_) => format!("no response within {} s", CREDENTIALS_TIMEOUT.as_secs()),
    };
    bail!(
        "the pod or machine provides no credentials for S3 ({reason}); set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
    )
}

/// Starts a runtime that runs until the process ends. A request can outlive the runtime of an interrupted command.
fn start_runtime() -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    thread::Builder::new().name("s3".to_owned()).spawn(move || runtime.block_on(future::pending::<()>()))?;
    Ok(handle)
}

impl Prefix {
    fn new(store: AmazonS3, bucket: &str, path: Path) -> anyhow::Result<Self> {
        let runtime = start_runtime().map_err(|error| anyhow!("cannot start the S3 client: {error}"))?;
        let uploads = Arc::new(Semaphore::new(UPLOAD_BYTES_MAX));
        Ok(Self { store, runtime, bucket: bucket.to_owned(), path, credentials_check: Arc::default(), uploads })
    }

    fn object(&self, name: &str) -> Path {
        self.path.clone().join(name)
    }

    /// Waits for requests. An error names this prefix and the object `name`.
    fn wait<T>(&self, name: &str, requests: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        if self.credentials_check.get().is_none() {
            self.runtime.block_on(check_credentials(&self.store)).map_err(io::Error::other)?;
            self.credentials_check.get_or_init(|| ());
        }

        self.runtime.block_on(requests).map_err(|error| {
            if let Some(explanation) = explain_wrong_setting(&self.bucket, &error) {
                return io::Error::other(explanation);
            }
            let reason = describe(&error);
            if reason.contains("<Code>InvalidObjectState</Code>") {
                return io::Error::new(ARCHIVED, format!("{self}/{name}: the object is archived"));
            }
            let is_missing = matches!(error, object_store::Error::NotFound { .. });
            let kind = if is_missing { ErrorKind::NotFound } else { ErrorKind::Other };
            io::Error::new(kind, format!("{self}/{name}: {reason}"))
        })
    }

    /// Lists the objects and prefixes directly below this prefix.
    fn entries(&self) -> io::Result<Listing> {
        let found = self.wait("", self.store.list_with_delimiter(Some(&self.path)))?;
        let objects = found.objects.into_iter().map(|object| (object.location, Entry::File(object.size)));
        let prefixes = found.common_prefixes.into_iter().map(|prefix| (prefix, Entry::Directory));

        // Some tools create an object with the name of the prefix itself, to represent a directory.
        let entries = prefixes.chain(objects).filter(|(path, _)| *path != self.path);
        Ok(entries.filter_map(|(path, entry)| Some((path.filename()?.to_owned(), entry))).collect())
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.path.is_root() { "" } else { "/" };
        write!(f, "s3://{}{slash}{}", self.bucket, self.path)
    }
}

/// Omits the client, which holds the credentials.
impl fmt::Debug for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Storage for Prefix {
    fn child(&self, name: &str) -> Directory {
        // With a limit of its own, an increment does not wait for the files of the next full backup.
        let uploads = Arc::new(Semaphore::new(UPLOAD_BYTES_MAX));
        Arc::new(Self { path: self.object(name), uploads, ..self.clone() })
    }

    fn list(&self) -> io::Result<Listing> {
        let mut entries = self.entries()?;
        entries.retain(|name, _| !is_clutter(name));
        if entries.is_empty() {
            return Err(io::Error::new(ErrorKind::NotFound, "no object has this prefix"));
        }
        Ok(entries)
    }

    fn read(&self, name: &str, range: Range<u64>) -> io::Result<Bytes> {
        // Servers reject an empty range.
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        self.wait(name, self.store.get_range(&self.object(name), range))
    }

    /// One request covers a whole data file.
    fn chunk_bytes(&self) -> u64 {
        16 * 1024 * 1024
    }

    fn write(&self, name: &str, content: Bytes) -> io::Result<()> {
        let bytes = content.len().min(UPLOAD_BYTES_MAX) as u32;
        let _room = self.runtime.block_on(self.uploads.acquire_many(bytes));
        self.wait(name, self.store.put(&self.object(name), content.into())).map(drop)
    }

    fn remove(&self, names: Vec<String>) -> io::Result<()> {
        let delete = async |name: String| match self.store.delete(&self.object(&name)).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            deleted => deleted,
        };
        self.wait("", stream::iter(names).map(delete).buffer_unordered(CONCURRENT_DELETES).try_collect())
    }

    fn remove_all(&self) -> io::Result<()> {
        self.remove(self.entries()?.into_keys().collect())
    }

    /// Writes a claim with a random name, and then lists the prefix. Of two concurrent calls, at least one sees the
    /// claim of the other.
    fn reserve(&self) -> io::Result<Directory> {
        if !self.entries()?.is_empty() {
            return Err(already_exists(self));
        }

        let claim = format!("{CLAIM}{:016x}", random_u64());
        self.write(&claim, Bytes::new())?;
        if self.entries()?.keys().any(|name| *name != claim) {
            self.remove(vec![claim])?;
            return Err(already_exists(self));
        }
        Ok(Arc::new(self.clone()))
    }

    /// The objects have their final names already. The last one, `MANIFEST.sum`, has completed the backup.
    fn publish(&self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
