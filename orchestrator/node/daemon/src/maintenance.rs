//! Maintenance mode (`node maintenance`): obtains the config for an unconfigured machine, a corrected config for one
//! whose installation was refused, or the key for a locked STATE partition.
//!
//! ```text
//!  config URL on the kernel command line ── retry until it succeeds ───────────────┐
//!  cloud metadata service ── user data ────────────────────────────────────────────┼──► PID 1, which stops this process
//!         └── no config or no service ───► listen, fingerprint on the console ─────┘
//! ```
//!
//! A machine without a config trusts the first client (`podium_init::maintenance`), because it has no credentials to
//! authenticate clients with yet. A machine with a config only listens, and requires that config's admin key
//! ([`waiting`]).

mod cloud_metadata;
mod waiting;

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use podium_bootstrap::Fingerprint;
use podium_init::maintenance::{
    ANNOUNCEMENT, CONFIG_URL, FRAME_BYTES, IMAGE, MachineDescription, MaintenanceRequest,
    MaintenanceResponse,
};
use podium_init::protocol::{Client, NodeReport, Reply, Request};
use podium_init::{config, hardware};
use podium_limits::{QuotaLimits, UnauthenticatedPool, sizing};
use podium_node_common::http_client;
use podium_node_common::init_client::{self, InitEvents, query};
use podium_peer::maintenance::{MaintenanceEndpoint, PORT, TIMEOUT, TRANSFER_TIMEOUT};
use podium_peer::{Session, frame};
use tokio::io::AsyncReadExt as _;
use tokio::net::UdpSocket;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{sleep, timeout};

use crate::maintenance_port::{self, SessionHandler};
use waiting::{Awaited, SetupAccess};

/// Interval between config fetch attempts and between discovery broadcasts.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Limits on connections that are waiting to be served.
const SESSIONS: QuotaLimits = QuotaLimits { all: 16, each: 4 };
/// The refusal of a client without the admin key. A CLI of 0.4.0, which never presents that key, shows it too.
const NEEDS_ADMIN_KEY: &str = "this machine has a config, and accepts another only with that config's admin key, from \
    podium 0.5.0 or later";
/// Maximum size of an uploaded OS image: a third of the larger EFI system partition size.
const IMAGE_BYTES_MAX: usize = 85 << 20;

/// Whether the firmware's DMI data identifies a known cloud. Makes no network request.
pub(crate) fn is_on_cloud() -> bool {
    cloud_metadata::detect().is_some()
}

/// Runs maintenance mode until the machine shuts down.
pub(crate) async fn run() -> anyhow::Result<()> {
    let machine = init_client::listen()?;
    let mut shutdown = machine.shutdown.clone();
    tokio::select! {
        failed = provision(machine) => failed,
        _ = shutdown.wait_for(Option::is_some) => Ok(()),
    }
}

/// Obtains a config or unlock key: by download if possible, else by waiting for a client. Returns only on failure.
async fn provision(mut machine: InitEvents) -> anyhow::Result<()> {
    while machine.addresses.borrow_and_update().is_empty() {
        report_status(observe().await?.describe(None), None).await;
        pause(&mut machine).await?;
    }
    fetch_config().await?;
    // PID 1 stops this process once it has installed the config, unless the installation fails.
    while observe().await? == Awaited::Installation {
        report_status(Awaited::Installation.describe(None), None).await;
        pause(&mut machine).await?;
    }
    let endpoint = MaintenanceEndpoint::new()?;
    let fingerprint = endpoint.fingerprint();
    let listener = maintenance_port::bind()?;
    let pending = UnauthenticatedPool::with_size(&sizing::PEER_UNKNOWN_HANDSHAKES, SESSIONS);
    let server = Arc::new(SetupServer::default());
    podium_tasks::spawn(maintenance_port::run(listener, endpoint, pending, server));
    loop {
        let awaited = observe().await?;
        let addresses = machine.addresses.borrow_and_update().clone();
        let address = addresses.first().copied();
        let next_command =
            address.and_then(|address| awaited.build_next_command(address, &fingerprint));
        report_status(awaited.describe(address), next_command).await;
        if awaited == Awaited::Config {
            for address in addresses.into_iter().filter(IpAddr::is_ipv4) {
                // A link may be down.
                let _ = announce(address).await;
            }
        }
        pause(&mut machine).await?;
    }
}

/// Waits for the next attempt, or until the machine's addresses change.
async fn pause(machine: &mut InitEvents) -> anyhow::Result<()> {
    let changed = timeout(RETRY_INTERVAL, machine.addresses.changed()).await;
    changed.unwrap_or(Ok(())).context("lost the connection to PID 1")
}

/// Asks PID 1 why the machine waits. The config is read last, so that one that has just arrived is never missed.
async fn observe() -> anyhow::Result<Awaited> {
    let status = query(Client::status).await?;
    let config = query(Client::config).await?;
    Ok(Awaited::new(status.state, config.map(|config| config.cluster.admin_key)))
}

async fn report_status(message: String, next_command: Option<String>) {
    let name = query(Client::status).await.map(|status| status.hostname).unwrap_or_default();
    let role = "maintenance".to_owned();
    let report = NodeReport { name, message, role, next_command, ..NodeReport::default() };
    init_client::report(report).await;
}

async fn announce(from: IpAddr) -> std::io::Result<usize> {
    let socket = UdpSocket::bind((from, 0)).await?;
    socket.set_broadcast(true)?;
    socket.send_to(ANNOUNCEMENT, (Ipv4Addr::BROADCAST, PORT)).await
}

/// Fetches a config from the config URL or cloud metadata, if there is one and for as long as the machine has no
/// other. Errors are retried, so that they do not open the machine to unauthenticated setup, unless the metadata
/// service turns out not to exist.
async fn fetch_config() -> anyhow::Result<()> {
    let command_line = std::fs::read_to_string("/proc/cmdline").unwrap_or_default();
    let mut parameters = command_line.split_whitespace().rev();
    let url =
        parameters.find_map(|parameter| parameter.strip_prefix(CONFIG_URL)?.strip_prefix('='));
    let service = cloud_metadata::detect();
    let started = Instant::now();
    let mut presence = cloud_metadata::Presence::default();
    while observe().await? == Awaited::Config {
        let Err(error) = try_fetch_config(url, service, &mut presence, started).await else {
            break;
        };
        report_status(format!("fetching its config: {error:#}"), None).await;
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Makes one attempt to download a config and pass it to PID 1. Also succeeds if there is no config to download.
async fn try_fetch_config(
    url: Option<&str>,
    service: Option<cloud_metadata::Service>,
    presence: &mut cloud_metadata::Presence,
    started: Instant,
) -> anyhow::Result<()> {
    let client = http_client::client(http_client::trust(None))?;
    let text = match (url, service) {
        (Some(url), _) => Some(from_url(&client, url).await?),
        (None, Some(service)) => {
            let user_data = service.user_data(&client, cloud_metadata::ADDRESS).await;
            if presence.is_absent(&user_data, started.elapsed()) {
                tracing::warn!(
                    "the cloud's metadata service is not available; waiting for setup instead"
                );
                return Ok(());
            }
            user_data?
        }
        (None, None) => None,
    };
    let Some(text) = text else { return Ok(()) };
    let setup = Setup { text, overwrite_disk: None };
    validate_config(&setup).await?;
    // An installation medium may have supplied a config during the download.
    if observe().await? == Awaited::Config {
        query(move |init| init.call(&setup.into_request(false))).await?;
    }
    Ok(())
}

/// Downloads the config. `{mac}`, `{serial}` and `{uuid}` in the URL expand to this machine's values, so that one
/// server can provide per-machine configs.
async fn from_url(client: &reqwest::Client, url: &str) -> anyhow::Result<String> {
    let mac = hardware::ports().into_iter().next().unwrap_or_default().mac;
    let url = url
        .replace("{mac}", &mac)
        .replace("{serial}", &hardware::dmi_attribute("product_serial"))
        .replace("{uuid}", &hardware::dmi_attribute("product_uuid"));
    let body = http_client::body(client.get(url), FRAME_BYTES / 2).await?;
    Ok(config::text_from_bytes(&body.context("the config URL returned 404 Not Found")?)?)
}

/// A config for a machine that is not installed.
#[derive(Clone)]
struct Setup {
    /// YAML.
    text: String,
    /// The disk with Podium's data that the installation may erase.
    overwrite_disk: Option<String>,
}

impl Setup {
    fn into_request(self, dry_run: bool) -> Request {
        Request::Setup { text: self.text, overwrite_disk: self.overwrite_disk, dry_run }
    }
}

/// Dry-runs a config in PID 1. The config is parsed here first, so that PID 1 only sees network input that has parsed
/// safely.
async fn validate_config(setup: &Setup) -> anyhow::Result<String> {
    let machine = config::decode(&setup.text)?.machine;
    if let Some(url) = machine.install.and_then(|install| install.image) {
        let proxy = machine.proxy.map(|proxy| podium_tls::Proxy::new(&proxy.url, &proxy.except));
        let trust = http_client::trust(machine.certificates.as_deref());
        let client = http_client::client_with_proxy(trust, &proxy.unwrap_or_default())?;
        let image = http_client::body(client.get(url), IMAGE_BYTES_MAX)
            .await
            .context("machine.install.image")?;
        store_image(&image.context("machine.install.image: the server returned 404 Not Found")?)?;
    }
    let request = setup.clone().into_request(true);
    let Reply::Plan(plan) = query(move |init| init.call(&request)).await? else {
        bail!("init sent an unexpected response");
    };
    Ok(plan.changes.concat())
}

/// Stores the image atomically. Readers of the previous image are unaffected.
fn store_image(image: &[u8]) -> anyhow::Result<()> {
    podium_node_common::atomic_file::replace(IMAGE.as_ref(), image)
        .context("not enough space to store the image")
}

async fn describe(awaited: &Awaited) -> anyhow::Result<MachineDescription> {
    let status = query(Client::status).await?;
    Ok(MachineDescription {
        hostname: status.hostname,
        version: status.version,
        hardware: hardware::summary(),
        drives: hardware::drives(),
        ports: hardware::ports(),
        challenge: match awaited {
            Awaited::RecoveryKey { challenge } => Some(*challenge),
            Awaited::Config | Awaited::Correction { .. } | Awaited::Installation => None,
        },
    })
}

/// The client that last uploaded or claimed [`IMAGE`].
type ImageOwner = Option<Fingerprint>;

/// The server for setup clients.
#[derive(Default)]
struct SetupServer {
    /// Only one session at a time may make changes.
    image_owner: Arc<Mutex<ImageOwner>>,
}

impl SessionHandler for SetupServer {
    type Admitted = (Session, MaintenanceRequest, OwnedMutexGuard<ImageOwner>);

    async fn admit(&self, mut session: Session) -> anyhow::Result<Self::Admitted> {
        let client_request = frame::receive(&mut session.stream, FRAME_BYTES, TIMEOUT).await?;
        let image_owner = Arc::clone(&self.image_owner).lock_owned().await;
        Ok((session, client_request, image_owner))
    }

    /// Responds to a setup client's request, and then passes the resulting request, if any, to PID 1.
    async fn serve(&self, admitted: Self::Admitted) -> anyhow::Result<()> {
        let (mut session, client_request, mut image_owner) = admitted;
        let (response, init_request) = answer(client_request, &mut session, &mut image_owner)
            .await
            .unwrap_or_else(|error| (MaintenanceResponse::Refused(format!("{error:#}")), None));
        frame::send(&mut session.stream, &response, TIMEOUT).await?;
        let Some(request) = init_request else { return Ok(()) };
        // The request stops this process and may change the address. Wait for the client to confirm the response by
        // disconnecting.
        let _ = timeout(TIMEOUT, session.stream.read(&mut [0])).await;
        if let Err(error) = send_to_init(&session, request).await {
            tracing::error!("{error:#}");
        }
        Ok(())
    }
}

/// Discards an image uploaded by a different client. Otherwise an attacker's image would be installed with the next
/// client's secrets.
fn discard_foreign_image(
    image: &Path,
    image_owner: &mut ImageOwner,
    client: Fingerprint,
) -> std::io::Result<()> {
    if *image_owner != Some(client) && image.exists() {
        std::fs::remove_file(image)?;
    }
    *image_owner = Some(client);
    Ok(())
}

/// A response, and the request to send to PID 1 once the response is delivered.
type Answer = (MaintenanceResponse, Option<Request>);

async fn answer(
    client_request: MaintenanceRequest,
    session: &mut Session,
    image_owner: &mut ImageOwner,
) -> anyhow::Result<Answer> {
    let awaited = observe().await?;
    let is_setup = matches!(
        client_request,
        MaintenanceRequest::Image { .. }
            | MaintenanceRequest::Config { .. }
            | MaintenanceRequest::ConfigWithOverwrite { .. }
    );
    if is_setup {
        match awaited.decide_access(&session.key) {
            SetupAccess::Granted => {}
            SetupAccess::NeedsAdminKey => bail!(NEEDS_ADMIN_KEY),
            SetupAccess::NotWaiting => return Ok((MaintenanceResponse::Taken, None)),
        }
        discard_foreign_image(IMAGE.as_ref(), image_owner, session.fingerprint)?;
    }
    match client_request {
        MaintenanceRequest::Describe => {
            Ok((MaintenanceResponse::Description(describe(&awaited).await?), None))
        }
        MaintenanceRequest::Explain => {
            Ok((MaintenanceResponse::Explanation(awaited.explain(&session.key)), None))
        }
        MaintenanceRequest::Unlock { secret } => {
            query(move |init| init.call(&Request::Unlock { secret, dry_run: true })).await?;
            let response = MaintenanceResponse::Done("opens its STATE, and goes on".to_owned());
            Ok((response, Some(Request::Unlock { secret, dry_run: false })))
        }
        MaintenanceRequest::Image { bytes } => {
            receive_image(session, bytes).await?;
            Ok((MaintenanceResponse::Done("has the image".to_owned()), None))
        }
        MaintenanceRequest::Config { text, dry_run } => {
            answer_setup(Setup { text, overwrite_disk: None }, dry_run).await
        }
        MaintenanceRequest::ConfigWithOverwrite { text, disk, dry_run } => {
            answer_setup(Setup { text, overwrite_disk: Some(disk) }, dry_run).await
        }
        MaintenanceRequest::Repair => bail!("this machine is in maintenance mode"),
    }
}

async fn receive_image(session: &mut Session, bytes: u64) -> anyhow::Result<()> {
    ensure!(
        bytes <= IMAGE_BYTES_MAX as u64,
        "the image exceeds the limit of {IMAGE_BYTES_MAX} bytes"
    );
    let mut image = vec![0; usize::try_from(bytes)?];
    timeout(TRANSFER_TIMEOUT, session.stream.read_exact(&mut image)).await??;
    check_access(session).await?;
    store_image(&image)
}

async fn answer_setup(setup: Setup, dry_run: bool) -> anyhow::Result<Answer> {
    let summary = validate_config(&setup).await?;
    let init_request = (!dry_run).then(|| setup.into_request(false));
    Ok((MaintenanceResponse::Done(summary), init_request))
}

/// Repeats the access check after a wait, during which an installation medium may have supplied a config.
async fn check_access(session: &Session) -> anyhow::Result<()> {
    let access = observe().await?.decide_access(&session.key);
    ensure!(access == SetupAccess::Granted, "the machine has received another config meanwhile");
    Ok(())
}

async fn send_to_init(session: &Session, request: Request) -> anyhow::Result<()> {
    if matches!(request, Request::Setup { .. }) {
        check_access(session).await?;
    }
    tracing::info!("received a config or unlock key from {}", session.remote.ip());
    query(move |init| init.call(&request)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploaded_image_is_not_installed_for_a_different_client() {
        let folder = tempfile::tempdir().expect("a folder");
        let (image, mut image_owner) = (folder.path().join("image"), None);
        let (stranger, administrator) = (Fingerprint([1; 32]), Fingerprint([2; 32]));
        discard_foreign_image(&image, &mut image_owner, stranger).expect("there is none");
        std::fs::write(&image, "planted").expect("written");
        for (who, stays) in [(stranger, true), (administrator, false)] {
            discard_foreign_image(&image, &mut image_owner, who).expect("looked at");
            assert_eq!(image.exists(), stays);
        }
    }
}
