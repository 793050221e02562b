//! Reboots or shuts down this machine when the leader grants that for a MachineOperation. The grant names this boot, so
//! it acts once.

use std::sync::Arc;
use std::time::Duration;

use podium_api::machines::MachineCommand;
use podium_store::StoreHandle;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::podium::machine_operation::{Disruption, MachineAction};
use podium_uplink::informer::Informer;

use crate::machine_api::commands;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Waits until the Machine `name` is granted a reboot or shutdown that ends the boot with ID `boot`, and starts it.
pub(crate) async fn run(state: Arc<dyn StoreHandle>, name: String, boot: String) {
    let key = ObjectKey::new(resources::MACHINES, "", name).storage_key();
    let mut changes = Informer::new(Arc::clone(&state), key.clone());
    let action = loop {
        changes.next().await;
        let machine =
            state.local().get(&key).and_then(|record| serde_json::from_slice(&record.value).ok());
        if let Some(disruption) = machine
            .as_ref()
            .and_then(Disruption::read)
            .filter(|disruption| disruption.ends_boot(&boot))
        {
            break disruption.action;
        }
    };
    let what = if action == MachineAction::Reboot { "reboot" } else { "shutdown" };
    while let Err(error) = commands::execute(MachineCommand::Reset { what: what.to_owned() }).await
    {
        tracing::error!("cannot start the planned {what}: {error:#}");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
