//! Hardware fault injection: slow disks, failing disks and NICs without a driver.

use anyhow::Context as _;
use serde_json::{Value, json};

use super::Vm;

/// Realtek's RTL8139 (10ec:8139), which no server has had for twenty years.
pub(super) const UNSUPPORTED_NIC: &str = "rtl8139";
/// QEMU device IDs of the unsupported NIC and its slot.
pub(super) const CARD: &str = "strange-card";
pub(super) const SLOT: &str = "spare-slot";
/// QEMU node names of the second disk and its backing file.
pub(super) const DATA: &str = "data";
pub(super) const DATA_FILE: &str = "data-file";

impl Vm {
    /// Makes every read, write and flush of the [second disk](super::VirtualHardware::data_disk) fail until power-off.
    pub fn break_data_disk(&mut self) -> anyhow::Result<()> {
        // The event `none` happens once, when the layer is opened.
        let always = json!([{"event": "none", "errno": 5}]);
        let layer = json!({"driver": "blkdebug", "node-name": "broken", "image": DATA_FILE, "inject-error": always});
        self.run_qmp("blockdev-add", layer)?;
        let above = json!({"driver": "raw", "node-name": DATA, "file": "broken"});
        self.run_qmp("blockdev-reopen", json!({"options": [above]}))
    }

    /// Makes the system disk stop responding after its next request, until [`Self::release_disk`].
    pub fn stall_disk(&mut self) -> anyhow::Result<()> {
        let limits = json!({
            "device": "disk0", "bps": 1, "bps_rd": 0, "bps_wr": 0, "iops": 0, "iops_rd": 0, "iops_wr": 0,
        });
        self.run_qmp("block_set_io_throttle", limits)
    }

    /// Limits the system disk's IOPS until power-off. `None` removes the limit.
    pub fn throttle_disk(&mut self, requests: Option<u32>) -> anyhow::Result<()> {
        let limits = json!({
            "device": "disk0", "iops": requests.unwrap_or(0),
            "iops_rd": 0, "iops_wr": 0, "bps": 0, "bps_rd": 0, "bps_wr": 0,
        });
        self.run_qmp("block_set_io_throttle", limits)
    }

    /// Returns the bytes written to the system disk since power-on.
    pub fn written_bytes(&mut self) -> anyhow::Result<u64> {
        let running = self.running.as_mut().context("the machine is off")?;
        let statistics = running.qmp.command("query-blockstats", json!({}))?;
        let system_disk = statistics
            .as_array()
            .and_then(|disks| disks.iter().find(|disk| disk["device"] == "disk0"));
        system_disk
            .and_then(|disk| disk["stats"]["wr_bytes"].as_u64())
            .context("QEMU reported no write statistics for the disk")
    }

    /// Attaches or detaches the unsupported NIC: immediately if the machine is running and has a hotplug slot,
    /// otherwise at the next boot.
    pub fn set_unsupported_nic(&mut self, is_attached: bool) -> anyhow::Result<()> {
        if self.hardware.has_unsupported_nic != is_attached && self.hardware.slot && self.is_on() {
            if is_attached {
                let card =
                    json!({"driver": UNSUPPORTED_NIC, "id": CARD, "bus": SLOT, "romfile": ""});
                self.run_qmp("device_add", card)?;
            } else {
                self.run_qmp("device_del", json!({"id": CARD}))?;
            }
        }
        self.hardware.has_unsupported_nic = is_attached;
        Ok(())
    }

    /// Runs a QMP command.
    pub fn run_qmp(&mut self, command: &str, arguments: Value) -> anyhow::Result<()> {
        let name = self.name();
        let running = self.running.as_mut().with_context(|| format!("{name} is off"))?;
        running.qmp.command(command, arguments).map(drop)
    }
}
