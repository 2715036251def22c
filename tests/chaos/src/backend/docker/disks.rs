//! Faults of node disks. The machine container mounts the disk, so the tool can fill and inspect the disk from there.
//! To simulate the loss of a disk, the tool removes the volume.

use super::composition::{DATA, container, machine, volume};
use super::engine::DockerError;
use super::{Docker, Member};
use anyhow::{Context, Result, bail};
use fulcrum_types::NodeId;

/// Script that fills the disk in blocks of decreasing size, down to single bytes. The last write of each size fails, as
/// intended.
const FILL: &str = "for piece in 1M 4k 1; do dd if=/dev/zero of=filler bs=$piece oflag=append conv=notrunc status=none 2>/dev/null; done; true";
/// Script that tests whether the disk accepts 1 MiB. It always removes its file, because a failed write can leave a
/// partial file.
const ATTEMPT: &str = "head -c 1048576 /dev/zero > filler.attempt; written=$?; rm -f filler.attempt; exit $written";
const NO_ROOM: &str = "No space left on device";
const IS_FILLED: &str = "test ! -e filler || echo filled";

impl Docker {
    async fn on_disk(&self, node: NodeId, script: &str) -> Result<String, DockerError> {
        let machine = container(&self.project, &machine(Member::Node(node)));
        let words = ["exec", "--workdir", DATA, &machine, "bash", "-c", script];
        self.engine.docker(&words).await
    }

    pub(super) async fn fill_disk(&self, node: NodeId) -> Result<()> {
        if !self.setup.small_disks {
            bail!("cannot fill the disk of node-{}: it uses the disk of this machine", node.0);
        }
        self.on_disk(node, FILL).await?;
        Ok(())
    }

    pub(super) async fn disk_takes_data(&self, node: NodeId) -> Result<bool> {
        match self.on_disk(node, ATTEMPT).await {
            Ok(_) => Ok(true),
            Err(DockerError::Refused { reason, .. }) if reason.contains(NO_ROOM) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) async fn empty_filler(&self, node: NodeId) -> Result<()> {
        self.on_disk(node, "rm -f filler").await?;
        Ok(())
    }

    pub(super) async fn is_filled(&self, node: NodeId) -> Result<bool> {
        Ok(self.setup.small_disks && !self.on_disk(node, IS_FILLED).await?.is_empty())
    }

    /// Replaces the container and its volume. Checks that the new volume is empty.
    pub(super) async fn lose_volume(&mut self, node: NodeId) -> Result<()> {
        let member = Member::Node(node);
        if self.setup.small_disks {
            bail!("cannot remove the disk of {member}: its machine mounts the small disk");
        }
        self.save_log(member).await?;
        let (name, volume) = (container(&self.project, &member.to_string()), volume(&self.project, member));
        self.engine.docker(&["rm", &name]).await?;
        self.engine.docker(&["volume", "rm", &volume]).await?;
        self.create(&[&member.to_string()]).await?;
        let mount = format!("{volume}:{DATA}");
        let look = [
            "run",
            "--rm",
            "--network",
            "none",
            "--volume",
            &mount,
            &self.setup.image,
            "bash",
            "-c",
            "ls -A /var/lib/fulcrum",
        ];
        let there = self.engine.docker(&look).await.context("cannot list the new volume")?;
        match there.trim() {
            "" => Ok(()),
            there => bail!("the new disk of {member} is not empty: {there}"),
        }
    }
}
