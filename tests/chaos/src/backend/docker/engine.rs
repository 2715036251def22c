//! Runs Docker commands and reports their errors.
//!
//! The module uses only the `docker` command line client and compose, which is either the Docker plugin or
//! docker-compose 1.29. Every call has a deadline, so that a hanging engine does not block the tool.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use thiserror::Error;
use tokio::process::Command;

/// Time limit for a Docker command. Creating or removing a whole cluster can be slow on a loaded machine.
const ANSWERS_WITHIN: Duration = Duration::from_secs(120);
/// Prefix of local engine addresses. Without `DOCKER_HOST`, the engine is local.
const LOCAL: &str = "unix://";

/// Why the Docker backend cannot be used.
#[derive(Debug, Error)]
pub enum DockerError {
    /// The Docker client is not installed.
    #[error("docker is not on the PATH; install the Docker client and engine (Debian package: docker.io)")]
    NoClient,
    /// The engine does not answer.
    #[error("the Docker engine does not respond ({0}); start it, or set DOCKER_HOST to its socket")]
    NoEngine(String),
    /// The engine runs on another machine.
    #[error(
        "DOCKER_HOST refers to another machine ({0}); the engine must run on this machine, because the tool connects to the addresses of containers"
    )]
    Elsewhere(String),
    /// Compose is not installed.
    #[error("compose is not installed; install the Docker compose plugin, or docker-compose 1.29 or newer")]
    NoCompose,
    /// An image is missing.
    #[error("image {0} not found; {1}")]
    NoImage(String, &'static str),
    /// A command failed.
    #[error("{command} failed: {reason}")]
    Refused {
        /// The command line.
        command: String,
        /// The error output of the command.
        reason: String,
    },
    /// A command did not finish in time.
    #[error("{command} did not finish within {} s; see the log of the Docker engine", ANSWERS_WITHIN.as_secs())]
    Silent {
        /// The command line.
        command: String,
    },
}

type Answer<T> = Result<T, DockerError>;

/// A Docker engine that is available.
#[derive(Clone, Debug)]
pub struct Engine {
    /// The command that runs compose.
    compose: Vec<String>,
}

impl Engine {
    /// Finds the local Docker engine and compose.
    ///
    /// # Errors
    /// Docker or compose is missing, or the engine does not answer.
    pub async fn find() -> Answer<Self> {
        let host = std::env::var("DOCKER_HOST").unwrap_or_default();
        if !host.is_empty() && !host.starts_with(LOCAL) {
            return Err(DockerError::Elsewhere(host));
        }
        if !super::on_path("docker") {
            return Err(DockerError::NoClient);
        }
        match call("docker", &["version", "--format", "{{.Server.Version}}"]).await {
            Ok(_) => {}
            Err(DockerError::Refused { reason, .. }) => return Err(DockerError::NoEngine(reason)),
            Err(other) => return Err(other),
        }
        for compose in [&["docker", "compose"][..], &["docker-compose"]] {
            let words = [&compose[1..], &["version"]].concat();
            if super::on_path(compose[0]) && call(compose[0], &words).await.is_ok() {
                let compose = compose.iter().map(|word| (*word).to_owned()).collect();
                return Ok(Self { compose });
            }
        }
        Err(DockerError::NoCompose)
    }

    /// Runs a Docker command and returns its output.
    ///
    /// # Errors
    /// The command fails. The error contains the command's standard error.
    pub async fn docker(&self, words: &[&str]) -> Answer<String> {
        call("docker", words).await
    }

    /// Runs a compose command on a file.
    ///
    /// # Errors
    /// The command fails. The error contains the command's standard error.
    pub async fn compose(&self, project: &str, file: &Path, words: &[&str]) -> Answer<String> {
        let file = file.display().to_string();
        let before: Vec<&str> = self.compose[1..].iter().map(String::as_str).collect();
        let words = [&before[..], &["--project-name", project, "--file", &file], words].concat();
        call(&self.compose[0], &words).await
    }

    /// Checks that the engine has an image. `how` is the hint in the error that explains how to get the image.
    ///
    /// # Errors
    /// The image is missing.
    pub async fn has_image(&self, image: &str, how: &'static str) -> Answer<()> {
        match self.docker(&["image", "inspect", "--format", "{{.Id}}", image]).await {
            Ok(_) => Ok(()),
            Err(DockerError::Refused { .. }) => Err(DockerError::NoImage(image.to_owned(), how)),
            Err(other) => Err(other),
        }
    }

    /// Runs a Docker command and returns the lines of its output.
    ///
    /// # Errors
    /// The command fails. The error contains the command's standard error.
    pub async fn lines(&self, words: &[&str]) -> Answer<Vec<String>> {
        let said = self.docker(words).await?;
        Ok(said.lines().map(str::to_owned).filter(|line| !line.is_empty()).collect())
    }
}

/// Runs a program and returns its output. Fails if the program fails.
pub(super) async fn call(program: &str, words: &[&str]) -> Answer<String> {
    let shown = || format!("{program} {}", words.join(" "));
    let refused = |reason: String| DockerError::Refused { command: shown(), reason };
    let running = Command::new(program)
        .args(words)
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        // Ctrl-C must reach only the chaos tool, which then stops the cluster itself.
        .process_group(0)
        .kill_on_drop(true)
        .output();
    let output = match tokio::time::timeout(ANSWERS_WITHIN, running).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) => return Err(refused(error.to_string())),
        Err(_) => return Err(DockerError::Silent { command: shown() }),
    };
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(refused(String::from_utf8_lossy(&output.stderr).trim().to_owned())),
    }
}

/// Whether a program is on the path.
pub(super) fn on_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).map(|folder: PathBuf| folder.join(program)).any(|program| program.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_command_reports_its_error_output() {
        assert_eq!(call("echo", &["a", "b"]).await.unwrap(), "a b\n");
        let error = call("ls", &["/no/such/folder"]).await.unwrap_err();
        assert!(
            error.to_string().starts_with("ls /no/such/folder failed: ") && error.to_string().contains("No such file"),
            "{error}"
        );
        assert!(matches!(call("no-such-program", &[]).await.unwrap_err(), DockerError::Refused { .. }));
        assert!(on_path("ls") && !on_path("no-such-program"));
    }

    #[test]
    fn errors_say_what_to_do() {
        let missing = DockerError::NoImage("fulcrum:0.1.0".to_owned(), "build it with `cargo xtask image`");
        assert_eq!(missing.to_string(), "image fulcrum:0.1.0 not found; build it with `cargo xtask image`");
        assert!(DockerError::NoClient.to_string().contains("install"));
        assert!(DockerError::NoEngine("refused".to_owned()).to_string().contains("start it"));
    }
}
