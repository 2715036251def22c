//! Machine faults: paused, restarted and drained machines. The tool verifies a fault by reading the machine's state and
//! by sending the member a request from another machine.

use super::FaultInjector;
use crate::backend::{MachineCondition, Member};
use anyhow::Result;
use fulcrum_lab::fault::MachineFault;
use std::time::Duration;

const HURT_WITHIN: Duration = Duration::from_secs(15);
/// Time limit for recovery. The machine must start its container engine, then the kubelet, then its pods.
const WHOLE_WITHIN: Duration = Duration::from_secs(120);

impl FaultInjector<'_> {
    pub(super) async fn hurt_machine(&mut self, member: Member, how: MachineFault) -> Result<()> {
        self.backend.hurt_machine(member, how).await?;
        self.until_machine(member, how, MachineCondition::Faulty, HURT_WITHIN).await
    }

    pub(super) async fn heal_machine(&mut self, member: Member, how: MachineFault) -> Result<()> {
        self.backend.heal_machine(member, how).await?;
        self.until_machine(member, how, MachineCondition::Healthy, WHOLE_WITHIN).await?;
        self.start(member).await
    }

    async fn until_machine(
        &mut self,
        member: Member,
        how: MachineFault,
        wanted: MachineCondition,
        within: Duration,
    ) -> Result<()> {
        let what = format!("the machine of {member} is {wanted:?}");
        self.until(&what, within, async |backend| Ok(backend.machine_condition(member, how).await? == wanted)).await
    }
}
