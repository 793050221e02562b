//! Clients that add rows through each machine's gateway, and remember those that were acknowledged.

use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use anyhow::ensure;
use podium_qemu_tests::scenario::{GatewayClient, Rig};

use super::{MACHINES, applications};

const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

struct Request {
    machine: u16,
    sent: Instant,
    row: anyhow::Result<String>,
}

/// The threads end when this is dropped.
pub(super) struct Writers {
    finished: Receiver<Request>,
    requests: Vec<Request>,
}

impl Writers {
    pub(super) fn start(rig: &Rig) -> anyhow::Result<Self> {
        let certificate = rig.certify_shop_in("shop")?;
        let (sender, finished) = channel();
        for machine in MACHINES {
            let (gateway, certificate, sender) =
                (rig.forward_port(machine, 443)?, certificate.clone(), sender.clone());
            let add_row =
                move || GatewayClient::connect(gateway, &certificate, REQUEST_TIMEOUT)?.ask();
            std::thread::spawn(move || {
                while sender.send(Request { machine, sent: Instant::now(), row: add_row() }).is_ok()
                {
                    std::thread::park_timeout(REQUEST_INTERVAL);
                }
            });
        }
        Ok(Self { finished, requests: Vec::new() })
    }

    /// Waits until a new request succeeds through each of these machines.
    pub(super) fn wait_for_rows(&mut self, rig: &mut Rig, machines: &[u16]) -> anyhow::Result<()> {
        let began = Instant::now();
        machines.iter().try_for_each(|machine| {
            rig.until(&format!("a new row through machine {machine}"), |_| {
                self.requests.extend(self.finished.try_iter());
                let last = self
                    .requests
                    .iter()
                    .rfind(|request| request.machine == *machine && request.sent > began);
                ensure!(
                    last.is_some_and(|request| request.row.is_ok()),
                    "{:?}",
                    last.map(|request| &request.row)
                );
                Ok(Some(()))
            })
        })
    }

    /// Fails if the primary lacks an acknowledged row. Returns their number.
    pub(super) fn check_rows(&self, rig: &mut Rig) -> anyhow::Result<usize> {
        let acknowledged: BTreeSet<&str> =
            self.requests.iter().filter_map(|request| request.row.as_deref().ok()).collect();
        let stored = applications::query(rig, "select id from orders")?;
        let lost = acknowledged.difference(&stored.lines().collect()).count();
        ensure!(lost == 0, "{lost} of {} acknowledged rows are lost", acknowledged.len());
        Ok(acknowledged.len())
    }
}
