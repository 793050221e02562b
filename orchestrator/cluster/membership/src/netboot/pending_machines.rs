//! Approval of network-booted machines. Each machine that requests a config gets a pending Machine object, and receives
//! the cluster's secrets only after that object is approved.
//!
//! Everything such a machine reports is untrusted. An approval applies only to the key recorded in the Machine at that
//! time.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jiff::{SignedDuration, Timestamp};
use podium_api::client::SharedClient;
use podium_api::pipeline::join::{WAITING_MAX, waiting};
use podium_init::config::document;
use podium_init::maintenance::{
    ANNOUNCEMENT, MachineDescription, MaintenanceRequest, MaintenanceResponse,
};
use podium_peer::JoinToken;
use podium_peer::maintenance::{self, MaintenanceEndpoint, PORT};
use podium_store::StoreHandle;
use podium_types::kind::resources;
use podium_types::kinds::podium::machine::{MachineSpec, PendingMachine};
use podium_types::{ObjectKey, Step, object, time};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::{IMAGE, first_v4, udp_socket};

/// Lifetime of a machine's join token. Installation takes minutes, but the machine may then stop at its firmware menu.
const TOKEN_TTL: SignedDuration = SignedDuration::from_hours(24);
/// Maximum length of a machine's hardware description.
const HARDWARE_CHARS_MAX: usize = 1000;
/// Minimum interval between handled announcements from one machine.
const PAUSE: Duration = Duration::from_secs(2);
/// Minimum interval between handled announcements after a machine's key changed. It is longer, because an attacker
/// could use a new key for each announcement.
const PAUSE_AFTER_REPLACING: Duration = Duration::from_secs(20);

/// A voter's handler for network-booted machines that are waiting for approval.
pub(super) struct ApprovalHandler {
    pub(super) client: SharedClient,
    pub(super) state: Arc<dyn StoreHandle>,
    pub(super) addresses: watch::Receiver<Vec<IpAddr>>,
    /// The original text of this voter's machine config.
    pub(super) config: String,
}

/// The action to take for an announcement.
#[derive(Debug, PartialEq, Eq)]
enum NextAction {
    Nothing,
    /// Record the machine as pending and unapproved.
    Record,
    Admit,
}

/// Decides how to handle a pending machine's announcement. `existing` is the existing Machine with the reported name.
fn plan(
    existing: Option<&MachineSpec>,
    announced: &PendingMachine,
    count_pending: impl FnOnce() -> usize,
) -> NextAction {
    let Some(spec) = existing else {
        return if count_pending() < WAITING_MAX {
            NextAction::Record
        } else {
            NextAction::Nothing
        };
    };
    let recorded = match &spec.newcomer {
        Some(recorded) if spec.is_pending() => recorded,
        // The name belongs to a joined machine.
        _ => return NextAction::Nothing,
    };
    if recorded.fingerprint != announced.fingerprint {
        // A rebooted machine has a new key but the same address. A machine at another address cannot take over the
        // name.
        return if recorded.address == announced.address {
            NextAction::Record
        } else {
            NextAction::Nothing
        };
    }
    if recorded.approved { NextAction::Admit } else { NextAction::Nothing }
}

impl ApprovalHandler {
    /// Serves announcements. Returns only on a socket error.
    pub(super) async fn run(self, link: &str) -> anyhow::Result<()> {
        let socket = udp_socket(link, PORT)?;
        socket.set_nonblocking(true)?;
        let socket = tokio::net::UdpSocket::from_std(socket)?;
        let handler = Arc::new(self);
        let endpoint = MaintenanceEndpoint::new()?;
        let mut tasks: BTreeMap<IpAddr, JoinHandle<()>> = BTreeMap::new();
        let mut buffer = [0; 64];
        loop {
            let (length, from) = socket.recv_from(&mut buffer).await?;
            tasks.retain(|_, task| !task.is_finished());
            if buffer.get(..length) != Some(ANNOUNCEMENT) || tasks.len() >= WAITING_MAX {
                continue;
            }
            let handler = Arc::clone(&handler);
            let endpoint = endpoint.clone();
            let address = (from.ip(), PORT).into();
            tasks.entry(from.ip()).or_insert_with(|| {
                podium_tasks::spawn(async move {
                    if let Err(error) = handler.handle_announcement(&endpoint, address).await {
                        tracing::debug!(%address, "cannot handle a machine's config request: {error:#}");
                    }
                    tokio::time::sleep(PAUSE).await;
                })
            });
        }
    }

    /// Asks a network-booted machine to describe itself, then records it as a Machine pending approval, or admits it if
    /// it is approved. If the machine rejects its image or config, the reason is recorded in the Machine.
    async fn handle_announcement(
        &self,
        endpoint: &MaintenanceEndpoint,
        address: SocketAddr,
    ) -> anyhow::Result<()> {
        let session = endpoint.connect_unverified(address).await?;
        let fingerprint = maintenance::shown(session.fingerprint);
        let response = tokio::time::timeout(
            maintenance::TIMEOUT,
            maintenance::ask(session, &MaintenanceRequest::Describe, &[]),
        );
        let MaintenanceResponse::Description(description) = response.await?? else {
            bail!("the network-booted machine did not return its description");
        };
        let name = description.hostname.clone();
        let hardware = describe_hardware(&description);
        let mut announced = PendingMachine {
            address: address.ip().to_string(),
            fingerprint,
            hardware,
            ..PendingMachine::default()
        };
        let key = ObjectKey::new(resources::MACHINES, "", name.clone());
        let existing = self.client.get(&key).await?;
        let spec = existing
            .as_ref()
            .map(|machine| serde_json::from_value(machine["spec"].clone()))
            .transpose()?;
        match plan(spec.as_ref(), &announced, || waiting(&self.state.local())) {
            NextAction::Nothing => return Ok(()),
            NextAction::Record => tracing::info!(
                "network-booted machine {name:?} at {} is waiting for approval",
                announced.address
            ),
            NextAction::Admit => {
                let machine = existing.as_ref().unwrap_or(&Value::Null);
                let refusal =
                    self.admit(endpoint, address, machine, &announced.fingerprint).await?;
                if refusal.is_none() {
                    return Ok(());
                }
                announced.refusal = refusal;
            }
        }
        // The pause limits the rate of writes, because further announcements are ignored while this task runs.
        let pause = if existing.is_some() { PAUSE_AFTER_REPLACING } else { Duration::ZERO };
        let step = match existing {
            Some(mut object) => {
                object["spec"]["newcomer"] = json!(announced);
                Step::Update { key, subresource: None, object }
            }
            None => {
                let object = json!({
                    "apiVersion": "podium.dev/v1", "kind": "Machine",
                    "metadata": {"name": name}, "spec": {"newcomer": announced},
                });
                Step::Create { resource: resources::MACHINES, object }
            }
        };
        self.client.call(step).await?;
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// Sends the OS image and config to an approved machine. Returns the machine's reason if it rejects them. Losing a
    /// race with another voter is not a rejection.
    async fn admit(
        &self,
        endpoint: &MaintenanceEndpoint,
        address: SocketAddr,
        machine: &Value,
        fingerprint: &str,
    ) -> anyhow::Result<Option<String>> {
        let name = object::name(machine);
        let own_address = first_v4(&self.addresses).context("this machine has no address")?;
        let config = document::for_newcomer(&self.config, name, own_address.into());
        let mut config = config.context("the machine config does not enable network boot")?;
        let mut secret = [0; 32];
        getrandom::fill(&mut secret)?;
        config.cluster.join_token = Some(URL_SAFE_NO_PAD.encode(secret));
        let text = config.to_yaml()?;
        let image = tokio::fs::read(IMAGE).await?;
        let requests = [
            (MaintenanceRequest::Image { bytes: image.len() as u64 }, image.as_slice()),
            (MaintenanceRequest::Config { text, dry_run: false }, &[]),
        ];
        for (request, bytes) in requests {
            // Create the join token only after the image was accepted, just before the config that contains it.
            if matches!(request, MaintenanceRequest::Config { .. }) {
                let object = build_join_token(machine, &JoinToken::new(&secret), Timestamp::now());
                self.client.call(Step::Create { resource: resources::JOIN_TOKENS, object }).await?;
            }
            match maintenance::ask(
                endpoint.connect_verified(address, fingerprint).await?,
                &request,
                bytes,
            )
            .await?
            {
                MaintenanceResponse::Done(message) => {
                    tracing::info!(
                        "machine {name} is approved and responded: {}",
                        sanitize(&message)
                    );
                }
                MaintenanceResponse::Refused(reason) => return Ok(Some(sanitize(&reason))),
                MaintenanceResponse::Taken
                | MaintenanceResponse::Description(_)
                | MaintenanceResponse::Explanation(_)
                | MaintenanceResponse::TokenProof(_) => break,
            }
        }
        Ok(None)
    }
}

/// Builds a single-use JoinToken, owned by the Machine, that works even if the config's token has expired.
fn build_join_token(machine: &Value, token: &JoinToken, now: Timestamp) -> Value {
    let name = object::name(machine);
    let uid = object::uid(machine);
    let owner = json!({"apiVersion": "podium.dev/v1", "kind": "Machine", "name": name, "uid": uid});
    let expires = time::print_time(now.checked_add(TOKEN_TTL).unwrap_or(now));
    json!({
        "apiVersion": "podium.dev/v1", "kind": "JoinToken",
        "metadata": {"generateName": "netboot-", "ownerReferences": [owner]},
        "spec": {"publicKey": STANDARD.encode(token.public()), "uses": 1, "expires": expires},
    })
}

fn describe_hardware(description: &MachineDescription) -> String {
    let drives = description.drives.iter().map(ToString::to_string);
    let parts = drives.chain(description.ports.iter().map(ToString::to_string));
    sanitize(
        &std::iter::once(description.hardware.clone()).chain(parts).collect::<Vec<_>>().join("; "),
    )
}

fn sanitize(text: &str) -> String {
    text.chars().filter(|letter| !letter.is_control()).take(HARDWARE_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_approved_key_is_admitted_and_members_are_untouched() {
        let with = |fingerprint: &str, approved| PendingMachine {
            fingerprint: fingerprint.to_owned(),
            approved,
            ..PendingMachine::default()
        };
        let waits = |newcomer| MachineSpec { newcomer: Some(newcomer), ..MachineSpec::default() };
        let joined = MachineSpec { identity_key: Some("key".into()), ..waits(with("a", true)) };
        for (known, waiting, expected) in [
            (None, 0, NextAction::Record),
            (None, WAITING_MAX, NextAction::Nothing),
            (Some(waits(with("a", false))), 1, NextAction::Nothing),
            (Some(waits(with("a", true))), 1, NextAction::Admit),
            (Some(waits(with("b", true))), 1, NextAction::Record),
            (
                Some(waits(PendingMachine { address: "elsewhere".into(), ..with("b", true) })),
                1,
                NextAction::Nothing,
            ),
            (Some(joined), 0, NextAction::Nothing),
            (Some(MachineSpec::default()), 0, NextAction::Nothing),
        ] {
            assert_eq!(plan(known.as_ref(), &with("a", true), || waiting), expected, "{known:?}");
        }
    }
}
