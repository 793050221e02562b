//! Values that follow the machine directory and this machine's addresses.

use std::net::IpAddr;

use podium_pki::ca::ServerNames;
use podium_uplink::machine_directory::{self, MachineDirectory};
use tokio::sync::watch;

use super::NodeContext;
use super::cidrs::Ranges;

impl NodeContext {
    /// The API server addresses, updated as voters change.
    pub(super) fn servers(&self) -> watch::Receiver<Vec<IpAddr>> {
        let name = self.name.clone();
        watch_derived(&self.directory, &self.machine.addresses, move |directory, own| {
            machine_directory::servers(directory, &name, own)
        })
    }

    /// The names and addresses for this API server's certificate, updated as machines change.
    pub(super) fn server_names(&self) -> watch::Receiver<ServerNames> {
        let node = self.name.clone();
        let Ranges { kubernetes: service, node: pod_network_address, .. } = self.ranges;
        watch_derived(&self.directory, &self.machine.addresses, move |directory, own_addresses| {
            let others = || machine_directory::named(directory).filter(|(name, _)| **name != node);
            let mut machine = own_addresses.to_vec();
            machine.push(IpAddr::V4(pod_network_address));
            ServerNames {
                node: node.clone(),
                machine,
                others: others().map(|(name, _)| name.clone()).collect(),
                other_addresses: others().flat_map(|(_, entry)| entry.addresses.clone()).collect(),
                service,
            }
        })
    }
}

/// Returns a watch channel whose value is recomputed whenever the machine directory or this machine's addresses change.
pub(super) fn watch_derived<T: PartialEq + Send + Sync + 'static>(
    directory: &watch::Receiver<MachineDirectory>,
    addresses: &watch::Receiver<Vec<IpAddr>>,
    compute: impl Fn(&MachineDirectory, &[IpAddr]) -> T + Send + 'static,
) -> watch::Receiver<T> {
    let mut directory = directory.clone();
    let mut addresses = addresses.clone();
    let (sender, receiver) =
        watch::channel(compute(&directory.borrow_and_update(), &addresses.borrow_and_update()));
    podium_tasks::spawn(async move {
        loop {
            tokio::select! {
                Ok(()) = directory.changed() => {}
                Ok(()) = addresses.changed() => {}
                () = sender.closed() => return,
                else => return,
            }
            let new = compute(&directory.borrow_and_update(), &addresses.borrow_and_update());
            sender.send_if_modified(|current| {
                let is_changed = *current != new;
                if is_changed {
                    *current = new;
                }
                is_changed
            });
        }
    });
    receiver
}
