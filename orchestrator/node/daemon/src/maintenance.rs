//! Maintenance mode (`node maintenance`): obtains the config for an unconfigured machine, or the key for a locked STATE
//! partition.
//!
//! ```text
//!  config URL on the kernel command line ── retry until it succeeds ───────────────┐
//!  cloud metadata service ── user data ────────────────────────────────────────────┼──► PID 1, which stops this process
//!         └── no config or no service ───► listen, fingerprint on the console ─────┘
//! ```
//!
//! While listening, the machine trusts the first client (`podium_init::maintenance`), because it has no credentials to
//! authenticate clients with yet.

mod cloud_metadata;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use podium_bootstrap::Fingerprint;
use podium_init::maintenance::{
    ANNOUNCEMENT, CONFIG_URL, FRAME_BYTES, IMAGE, MachineDescription, MaintenanceRequest,
    MaintenanceResponse,
};
use podium_init::protocol::{Client, NodeReport, Request, StateStatus};
use podium_init::{config, hardware};
use podium_limits::{QuotaLimits, UnauthenticatedPool};
use podium_node_common::http_client;
use podium_node_common::init_client::{self, InitEvents, query};
use podium_peer::maintenance::{MaintenanceEndpoint, PORT, TIMEOUT, TRANSFER_TIMEOUT};
use podium_peer::{Session, frame};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::{Mutex, oneshot};
use tokio::time::{sleep, timeout};

/// Interval between config fetch attempts and between discovery broadcasts.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Limits on connections that are waiting to be served.
const SESSIONS: QuotaLimits = QuotaLimits { all: 16, each: 4 };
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
    let is_locked = describe().await?.challenge.is_some();
    machine.addresses.wait_for(|addresses| !addresses.is_empty()).await?;
    // PID 1 stops this process once it has installed the config.
    if !is_locked && fetch_config().await {
        return std::future::pending().await;
    }
    let endpoint = MaintenanceEndpoint::new()?;
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
    let command = if is_locked { "unlock" } else { "setup" };
    let fingerprint = endpoint.fingerprint();
    podium_tasks::spawn(serve(listener, endpoint));
    // Once PID 1 has a config, it is installing.
    while query(Client::config).await?.is_none() || is_locked {
        let addresses = machine.addresses.borrow().clone();
        if let Some(address) = addresses.first() {
            report_status(format!(
                "waits for `podium machine {command} {address} --fingerprint {fingerprint}`"
            ))
            .await;
        }
        if !is_locked {
            for address in addresses.into_iter().filter(IpAddr::is_ipv4) {
                // A link may be down.
                let _ = announce(address).await;
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
    std::future::pending().await
}

async fn report_status(message: String) {
    let name = query(Client::status).await.map(|status| status.hostname).unwrap_or_default();
    let role = "maintenance".to_owned();
    init_client::report(NodeReport { name, message, role, ..NodeReport::default() }).await;
}

async fn announce(from: IpAddr) -> std::io::Result<usize> {
    let socket = UdpSocket::bind((from, 0)).await?;
    socket.set_broadcast(true)?;
    socket.send_to(ANNOUNCEMENT, (Ipv4Addr::BROADCAST, PORT)).await
}

/// Fetches a config from the config URL or cloud metadata, and returns whether there was one. Errors are retried, so
/// that they do not open the machine to unauthenticated setup, unless the metadata service turns out not to exist.
async fn fetch_config() -> bool {
    let command_line = std::fs::read_to_string("/proc/cmdline").unwrap_or_default();
    let mut parameters = command_line.split_whitespace().rev();
    let url =
        parameters.find_map(|parameter| parameter.strip_prefix(CONFIG_URL)?.strip_prefix('='));
    let service = cloud_metadata::detect();
    let started = Instant::now();
    let mut presence = cloud_metadata::Presence::default();
    loop {
        match try_fetch_config(url, service, &mut presence, started).await {
            Ok(is_configured) => return is_configured,
            Err(error) => report_status(format!("fetching its config: {error:#}")).await,
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Makes one attempt to download a config and pass it to PID 1. Returns false if there is no config to download.
async fn try_fetch_config(
    url: Option<&str>,
    service: Option<cloud_metadata::Service>,
    presence: &mut cloud_metadata::Presence,
    started: Instant,
) -> anyhow::Result<bool> {
    let client = http_client::client(http_client::trust(None))?;
    let text = match (url, service) {
        (Some(url), _) => Some(from_url(&client, url).await?),
        (None, Some(service)) => {
            let user_data = service.user_data(&client, cloud_metadata::ADDRESS).await;
            if presence.is_absent(&user_data, started.elapsed()) {
                tracing::warn!(
                    "the cloud's metadata service is not available; waiting for setup instead"
                );
                return Ok(false);
            }
            user_data?
        }
        (None, None) => None,
    };
    let Some(text) = text else { return Ok(false) };
    validate_config(text.clone()).await?;
    query(|init| init.configure(text, Duration::ZERO, false)).await?;
    Ok(true)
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

/// Dry-runs a config in PID 1. The config is parsed here first, so that PID 1 only sees network input that has parsed
/// safely.
async fn validate_config(text: String) -> anyhow::Result<String> {
    let machine = config::decode(&text)?.machine;
    if let Some(url) = machine.install.and_then(|install| install.image) {
        let proxy = machine.proxy.map(|proxy| podium_tls::Proxy::new(&proxy.url, &proxy.except));
        let trust = http_client::trust(machine.certificates.as_deref());
        let client = http_client::client_with_proxy(trust, &proxy.unwrap_or_default())?;
        let image = http_client::body(client.get(url), IMAGE_BYTES_MAX)
            .await
            .context("machine.install.image")?;
        store_image(&image.context("machine.install.image: the server returned 404 Not Found")?)?;
    }
    Ok(query(|init| init.configure(text, Duration::ZERO, true)).await?.changes.concat())
}

/// Stores the image atomically. Readers of the previous image are unaffected.
fn store_image(image: &[u8]) -> anyhow::Result<()> {
    podium_node_common::atomic_file::replace(IMAGE.as_ref(), image)
        .context("not enough space to store the image")
}

async fn describe() -> anyhow::Result<MachineDescription> {
    let status = query(Client::status).await?;
    Ok(MachineDescription {
        hostname: status.hostname,
        version: status.version,
        hardware: hardware::summary(),
        drives: hardware::drives(),
        ports: hardware::ports(),
        challenge: match status.state {
            StateStatus::Locked { challenge, .. } => Some(challenge),
            StateStatus::Pending | StateStatus::Mounted { .. } | StateStatus::Refused { .. } => {
                None
            }
        },
    })
}

/// The client that last uploaded or claimed [`IMAGE`].
type ImageOwner = Option<Fingerprint>;

/// Accepts setup clients. A connection may be displaced by a newer one until its request is being handled.
async fn serve(listener: TcpListener, endpoint: MaintenanceEndpoint) {
    let pool =
        UnauthenticatedPool::with_size(&podium_limits::sizing::PEER_UNKNOWN_HANDSHAKES, SESSIONS);
    // Only one session at a time may make changes.
    let session_lock = Arc::new(Mutex::new(None));
    loop {
        let Ok((stream, remote)) = listener.accept().await else { continue };
        let (displace, displaced) = oneshot::channel::<()>();
        let slot = pool.enter(remote.ip(), displace);
        let endpoint = endpoint.clone();
        let session_lock = Arc::clone(&session_lock);
        podium_tasks::spawn(async move {
            let receive_request = async {
                let mut session = endpoint.accept(stream, remote).await?;
                let client_request =
                    frame::receive(&mut session.stream, FRAME_BYTES, TIMEOUT).await?;
                anyhow::Ok((session, client_request, session_lock.lock().await))
            };
            let served = async {
                let (session, client_request, mut image_owner) = tokio::select! {
                    received = receive_request => received?,
                    _ = displaced => bail!("displaced by a newer connection"),
                };
                drop(slot);
                handle_session(session, client_request, &mut image_owner).await
            };
            if let Err(error) = served.await {
                tracing::debug!(%remote, "maintenance session failed: {error:#}");
            }
        });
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

/// Responds to a setup client's request, and then passes the resulting request, if any, to PID 1.
async fn handle_session(
    mut session: Session,
    client_request: MaintenanceRequest,
    image_owner: &mut ImageOwner,
) -> anyhow::Result<()> {
    let (response, init_request) = answer(client_request, &mut session, image_owner)
        .await
        .unwrap_or_else(|error| (MaintenanceResponse::Refused(format!("{error:#}")), None));
    frame::send(&mut session.stream, &response, TIMEOUT).await?;
    if let Some(request) = init_request {
        // The request stops this process and may change the address. Wait for the client to confirm the response by
        // disconnecting.
        let _ = timeout(TIMEOUT, session.stream.read(&mut [0])).await;
        send_to_init(session.remote, request).await;
    }
    Ok(())
}

/// Returns the response, and the request to send to PID 1 once the response is delivered.
async fn answer(
    client_request: MaintenanceRequest,
    session: &mut Session,
    image_owner: &mut ImageOwner,
) -> anyhow::Result<(MaintenanceResponse, Option<Request>)> {
    let description = describe().await?;
    let needs_config = description.challenge.is_none() && query(Client::config).await?.is_none();
    if needs_config
        && matches!(
            client_request,
            MaintenanceRequest::Image { .. } | MaintenanceRequest::Config { .. }
        )
    {
        discard_foreign_image(IMAGE.as_ref(), image_owner, session.fingerprint)?;
    }
    let summary = match client_request {
        MaintenanceRequest::Describe => {
            return Ok((MaintenanceResponse::Description(description), None));
        }
        MaintenanceRequest::Unlock { secret } => {
            query(move |init| init.call(&Request::Unlock { secret, dry_run: true })).await?;
            let init_request = Request::Unlock { secret, dry_run: false };
            return Ok((
                MaintenanceResponse::Done("opens its STATE, and goes on".to_owned()),
                Some(init_request),
            ));
        }
        MaintenanceRequest::Image { .. } | MaintenanceRequest::Config { .. } if !needs_config => {
            return Ok((MaintenanceResponse::Taken, None));
        }
        MaintenanceRequest::Image { bytes } => {
            ensure!(
                bytes <= IMAGE_BYTES_MAX as u64,
                "the image exceeds the limit of {IMAGE_BYTES_MAX} bytes"
            );
            let mut image = vec![0; usize::try_from(bytes)?];
            timeout(TRANSFER_TIMEOUT, session.stream.read_exact(&mut image)).await??;
            store_image(&image).map(|()| "has the image".to_owned())?
        }
        MaintenanceRequest::Config { text, dry_run: true } => validate_config(text).await?,
        MaintenanceRequest::Config { text, dry_run } => {
            let summary = validate_config(text.clone()).await?;
            let init_request = Request::Configure { text, limit: Duration::ZERO, dry_run };
            return Ok((MaintenanceResponse::Done(summary), Some(init_request)));
        }
    };
    Ok((MaintenanceResponse::Done(summary), None))
}

async fn send_to_init(from: SocketAddr, request: Request) {
    tracing::info!("received a config or unlock key from {}", from.ip());
    if let Err(error) = query(move |init| init.call(&request)).await {
        tracing::error!("{error:#}");
    }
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
