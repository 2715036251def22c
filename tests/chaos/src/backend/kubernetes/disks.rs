//! Accesses the persistent volume of a shard-node as a directory on the machine that hosts the volume.
//!
//! All volumes share the disk of the host. Only a volume that has moved to a small tmpfs can be filled.

use super::command::Release;
use anyhow::{Context, Result, bail};
use serde_json::Value;

/// Moves the files of the volume `$1` to a tmpfs with 256 MiB of free space. The working directory stays on the disk.
const SHRINK: &str = r#"
cd "$1" && mount -t tmpfs -o "size=$(($(du -sk . | cut -f1) + 262144))k" fulcrum-chaos "$1" &&
{ cp -a . "$1" || { umount "$1"; false; }; }"#;
/// Moves the files back to the disk.
const RESTORE: &str = r#"
rm -rf "$1/filler" "$1.copy" && cp -a "$1" "$1.copy" && umount --lazy "$1" &&
find "$1" -mindepth 1 -delete && cp -a "$1.copy/." "$1" && rm -r "$1.copy""#;

#[derive(Clone, Debug)]
pub(super) struct Volume {
    machine: String,
    path: String,
}

impl Volume {
    /// Finds the volume of a persistent volume claim. `any_machine` accesses a volume that all machines can mount.
    pub(super) async fn of(release: &Release, claim: &str, any_machine: &str) -> Result<Self> {
        let claim: Value =
            release.get(&format!("namespaces/{}/persistentvolumeclaims/{claim}", release.namespace)).await?;
        let volume = claim["spec"]["volumeName"].as_str().context("the claim has no volume")?;
        read(&release.get::<Value>(&format!("persistentvolumes/{volume}")).await?, any_machine)
    }

    async fn test(&self, release: &Release, condition: &str) -> Result<bool> {
        let script = format!("if {condition}; then echo yes; fi");
        Ok(release.on(&self.machine, &script, &[&self.path]).await?.trim() == "yes")
    }

    pub(super) async fn is_small(&self, release: &Release) -> Result<bool> {
        self.test(release, r#"grep -qF "fulcrum-chaos $1 tmpfs" /proc/mounts"#).await
    }

    /// Moves the volume to a small file system, or back. Its node must be down.
    pub(super) async fn set_small(&self, release: &Release, small: bool) -> Result<()> {
        release.on(&self.machine, if small { SHRINK } else { RESTORE }, &[&self.path]).await.map(drop)
    }

    pub(super) async fn fill(&self, release: &Release) -> Result<()> {
        if !self.is_small(release).await? {
            bail!("cannot fill {}: it uses the disk of {}", self.path, self.machine);
        }
        release.on(&self.machine, r#"cat /dev/zero >"$1/filler"; true"#, &[&self.path]).await.map(drop)
    }

    pub(super) async fn is_filled(&self, release: &Release) -> Result<bool> {
        self.test(release, r#"[ -e "$1/filler" ]"#).await
    }

    pub(super) async fn unfill(&self, release: &Release) -> Result<()> {
        release.on(&self.machine, r#"rm "$1/filler""#, &[&self.path]).await.map(drop)
    }

    pub(super) async fn takes_data(&self, release: &Release) -> Result<bool> {
        self.test(release, r#"head -c 1M /dev/zero >"$1/probe"; code=$?; rm -f "$1/probe"; [ $code = 0 ]"#).await
    }

    /// Deletes everything in the volume.
    pub(super) async fn empty(&self, release: &Release) -> Result<()> {
        let line = r#"find "$1" -mindepth 1 -delete && [ -z "$(ls -A "$1")" ]"#;
        release.on(&self.machine, line, &[&self.path]).await.map(drop)
    }

    /// Writes a file to the volume. An existing file is replaced atomically.
    pub(super) async fn put(&self, release: &Release, name: &str, text: &str) -> Result<()> {
        let line = r#"printf '%s' "$3" >"$1/$2.new" && mv "$1/$2.new" "$1/$2""#;
        release.on(&self.machine, line, &[&self.path, name, text]).await.map(drop)
    }

    /// Reads a file from the volume.
    pub(super) async fn take(&self, release: &Release, name: &str) -> Result<String> {
        release.on(&self.machine, r#"cat "$1/$2""#, &[&self.path, name]).await
    }
}

/// Returns the machine and directory of a volume. Supports only directories: local volumes, and volumes
/// from the provisioner of `kind`.
fn read(volume: &Value, any_machine: &str) -> Result<Volume> {
    let spec = &volume["spec"];
    let path = [&spec["local"]["path"], &spec["hostPath"]["path"]].into_iter().find_map(Value::as_str);
    let machine = spec["nodeAffinity"]["required"]["nodeSelectorTerms"][0]["matchExpressions"][0]["values"][0].as_str();
    match path {
        Some(path) if path.len() > 1 => {
            Ok(Volume { machine: machine.unwrap_or(any_machine).to_owned(), path: path.to_owned() })
        }
        _ => bail!(
            "the volume {} is not a directory on a machine; only such volumes are supported",
            volume["metadata"]["name"]
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_volumes_in_directories_of_a_machine_are_accepted() {
        let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [{"values": ["m1"]}]}]}});
        let volume = |spec: Value| read(&json!({"metadata": {"name": "v"}, "spec": spec}), "any");
        let local = volume(json!({"local": {"path": "/var/local/1"}, "nodeAffinity": affinity})).unwrap();
        assert_eq!((local.machine.as_str(), local.path.as_str()), ("m1", "/var/local/1"));
        assert_eq!(volume(json!({"local": {"path": "/shared/1"}})).unwrap().machine, "any");
        assert!(volume(json!({"hostPath": {"path": "/var/1"}, "nodeAffinity": affinity})).is_ok());
        assert!(volume(json!({"local": {"path": "/"}, "nodeAffinity": affinity})).is_err());
        assert!(volume(json!({"csi": {"driver": "x"}})).is_err());
    }
}
