//! Fault injection for the machines and links of a local cluster, shared by `podium fault` and the tests.

use anyhow::Context as _;
use podium_switch::{LinkCondition, MacAddress, PortId};
use serde::{Deserialize, Serialize};

use crate::Cluster;
use crate::links::{LinkEnd, LinkFault};

/// A fault to inject or to clear.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Fault {
    /// Degrades or restores network links.
    Link(LinkFault),
    /// Pauses the machine's CPUs.
    Pause(u16),
    /// Resumes a paused machine.
    Resume(u16),
    /// Cuts the machine's power without flushing. Has no effect if it is off.
    PowerOff(u16),
    /// Powers the machine on.
    PowerOn(u16),
    /// Power-cycles the machine.
    Reset(u16),
    /// Sets the hardware clock for later boots: `YYYY-MM-DD` or `YYYY-MM-DDTHH:MM:SS` in UTC. `None` restores the
    /// cluster's time.
    Clock(u16, Option<String>),
    /// Offsets the SNTP server from the host clock, in milliseconds. `None` disables the server.
    Time(Option<i64>),
    /// Offsets SNTP responses to one machine, in milliseconds, from its next poll.
    Skew(u16, i64),
    /// Enables or disables the LAN's DNS server.
    Names(bool),
    /// Limits the disk's IOPS until power-off. `None` removes the limit.
    SlowDisk(u16, Option<u32>),
    /// Attaches or detaches a NIC for which the image has no driver.
    #[serde(rename = "strangeCard")]
    UnsupportedNic(u16, bool),
    /// Replaces a powered-off machine's disk with a blank one.
    ReplaceDisk(u16),
    /// Changes every machine's DHCP address, effective at its next boot.
    Readdress,
}

impl Cluster {
    /// Injects the fault. Fails if the machine does not exist or is in the wrong power state.
    pub fn inject(&mut self, fault: &Fault) -> anyhow::Result<()> {
        match fault {
            Fault::Clock(..) | Fault::Skew(..) => self.require_qemu("clock faults")?,
            Fault::SlowDisk(..) | Fault::UnsupportedNic(..) => {
                self.require_qemu("hardware faults")?;
            }
            _ => {}
        }
        match fault {
            Fault::Link(change) => self.change_links(change),
            Fault::Pause(index) => self.existing(*index)?.pause(),
            Fault::Resume(index) => self.existing(*index)?.resume(),
            Fault::PowerOff(index) => self.existing(*index)?.cut_power(),
            Fault::PowerOn(index) => self.existing(*index)?.power_on(),
            Fault::Reset(index) => {
                let machine = self.existing(*index)?;
                machine.cut_power()?;
                machine.power_on()
            }
            Fault::Clock(index, clock) => {
                self.existing(*index)?.set_clock(clock.clone());
                Ok(())
            }
            Fault::Time(offset_milliseconds) => self.set_time(*offset_milliseconds),
            Fault::Skew(index, milliseconds) => {
                self.existing(*index)?;
                Ok(self.switch().set_skew(MacAddress::of_vm(*index), *milliseconds)?)
            }
            Fault::Names(is_enabled) => Ok(self.switch().set_dns_enabled(*is_enabled)?),
            Fault::SlowDisk(index, requests) => self.existing(*index)?.throttle_disk(*requests),
            Fault::UnsupportedNic(index, is_attached) => {
                self.existing(*index)?.set_unsupported_nic(*is_attached)
            }
            Fault::ReplaceDisk(index) => self.existing(*index)?.blank_disk(),
            Fault::Readdress => self.readdress(),
        }
    }

    /// Applies a link fault; shorthand for injecting [`Fault::Link`].
    pub fn change_links(&mut self, change: &LinkFault) -> anyhow::Result<()> {
        for (from, to, condition) in self.links_mut().apply(change)? {
            self.set_link(from, to, condition)?;
        }
        // The host may still reach a machine that is cut off from the majority, but its API server is about to lose the
        // leader.
        for index in 0..self.machine_count() {
            let links =
                self.links().list_faulty().filter(|(from, ..)| *from == LinkEnd::Machine(index));
            let lost_peers = links.filter(|(_, to, link)| link.cut && *to != LinkEnd::Host).count();
            if 2 * lost_peers > usize::from(self.machine_count()) {
                self.switch().try_last(self.address(index))?;
            }
        }
        self.update_bridge()
    }

    /// Returns the switch port of a link endpoint.
    #[must_use]
    pub fn port(&self, end: LinkEnd) -> PortId {
        match end {
            LinkEnd::Machine(index) => PortId(usize::from(index)),
            LinkEnd::Host => self.switch().gateway_port(),
        }
    }

    fn set_link(&self, from: LinkEnd, to: LinkEnd, condition: LinkCondition) -> anyhow::Result<()> {
        self.switch()
            .set_condition(self.port(from), self.port(to), condition)
            .with_context(|| format!("change the link from {from} to {to}"))
    }
}
