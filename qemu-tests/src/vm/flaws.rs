//! Hardware that is there and does not do its work: a slow disk, a card without a driver.

use anyhow::Context as _;
use serde_json::{Value, json};

use super::Vm;

/// Realtek's RTL8139 (10ec:8139), which no server has had for twenty years.
pub(super) const STRANGE: &str = "rtl8139";
/// What QEMU is to call that card, and the slot for it.
pub(super) const CARD: &str = "strange-card";
pub(super) const SLOT: &str = "spare-slot";

impl Vm {
    /// Lets its own disk do so many reads and writes a second, until it is switched off; `None`: as many as it can.
    ///
    /// # Errors
    /// It is off, or QEMU refuses.
    pub fn throttle_disk(&mut self, requests: Option<u32>) -> anyhow::Result<()> {
        let limits = json!({
            "device": "disk0", "iops": requests.unwrap_or(0),
            "iops_rd": 0, "iops_wr": 0, "bps": 0, "bps_rd": 0, "bps_wr": 0,
        });
        self.order("block_set_io_throttle", limits)
    }

    /// Puts the card in or takes it out: at once if the machine is on and its board has a slot, else at its next boot.
    ///
    /// # Errors
    /// QEMU refuses.
    pub fn set_strange_card(&mut self, there: bool) -> anyhow::Result<()> {
        if self.board.strange_card != there && self.board.slot && self.is_on() {
            if there {
                let card = json!({"driver": STRANGE, "id": CARD, "bus": SLOT, "romfile": ""});
                self.order("device_add", card)?;
            } else {
                self.order("device_del", json!({"id": CARD}))?;
            }
        }
        self.board.strange_card = there;
        Ok(())
    }

    fn order(&mut self, command: &str, arguments: Value) -> anyhow::Result<()> {
        let name = self.name();
        let running = self.running.as_mut().with_context(|| format!("{name} is off"))?;
        running.qmp.command(command, arguments).map(drop)
    }
}
