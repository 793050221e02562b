//! `node maintenance`: a machine that has no config at all gets one, or one that cannot open its STATE the key.
//!
//! ```text
//!  a URL on the kernel's command line ── is asked until it gives one ──────────────┐
//!  a cloud's metadata service ── has one ──────────────────────────────────────────┼──► PID 1, which ends this process
//!         └── has none, or there is none ──► wait, fingerprint on the console ─────┘
//! ```
//!
//! While it waits, the first who comes is obeyed (`podium_init::maintenance`): the machine has nothing yet that anybody could be known by.

mod cloud_metadata;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use podium_bootstrap::Fingerprint;
use podium_init::maintenance::{
    CALL, CONFIG_URL, FRAME_BYTES, IMAGE, MachineDescription, MaintenanceRequest,
    MaintenanceResponse,
};
use podium_init::protocol::{Client, NodeReport, Request, StateStatus};
use podium_init::{config, hardware};
use podium_limits::{QuotaLimits, UnauthenticatedPool};
use podium_node_common::http_client;
use podium_node_common::init_client::{self, InitEvents, ask};
use podium_peer::maintenance::{LONG_PATIENCE, MaintenanceEndpoint, PATIENCE, PORT};
use podium_peer::{Session, frame};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::{Mutex, oneshot};
use tokio::time::{sleep, timeout};

/// Between two tries for a config, and two calls to the network.
const AGAIN: Duration = Duration::from_secs(3);
/// Of those who have connected, and not had their turn.
const SESSIONS: QuotaLimits = QuotaLimits { all: 16, each: 4 };
/// What the larger EFI system partition takes three of.
const IMAGE_BYTES_MAX: usize = 85 << 20;

/// Whether the firmware's DMI data identifies a known cloud. Makes no network request.
pub(crate) fn is_on_cloud() -> bool {
    cloud_metadata::of_this_machine().is_some()
}

/// Returns when the machine ends.
pub(crate) async fn run() -> anyhow::Result<()> {
    let machine = init_client::listen()?;
    let mut ending = machine.ending.clone();
    tokio::select! {
        failed = get_going(machine) => failed,
        _ = ending.wait_for(Option::is_some) => Ok(()),
    }
}

async fn get_going(mut machine: InitEvents) -> anyhow::Result<()> {
    let is_locked = describe().await?.challenge.is_some();
    machine.addresses.wait_for(|addresses| !addresses.is_empty()).await?;
    if !is_locked && fetch().await {
        return std::future::pending().await;
    }
    let end = MaintenanceEndpoint::new()?;
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
    let what = if is_locked { "unlock" } else { "setup" };
    let fingerprint = end.fingerprint();
    tokio::spawn(serve(listener, end));
    // Once PID 1 has a config, it is installing.
    while ask(Client::config).await?.is_none() || is_locked {
        let addresses = machine.addresses.borrow().clone();
        if let Some(address) = addresses.first() {
            say(format!("waits for `podium machine {what} {address} --fingerprint {fingerprint}`"))
                .await;
        }
        for address in addresses.into_iter().filter(|it| it.is_ipv4() && !is_locked) {
            // A link may be down.
            let _ = call(address).await;
        }
        sleep(AGAIN).await;
    }
    std::future::pending().await
}

async fn say(message: String) {
    let name = ask(Client::status).await.map(|status| status.hostname).unwrap_or_default();
    let role = "maintenance".to_owned();
    init_client::report(NodeReport { name, message, role, ..NodeReport::default() }).await;
}

async fn call(from: IpAddr) -> std::io::Result<usize> {
    let socket = UdpSocket::bind((from, 0)).await?;
    socket.set_broadcast(true)?;
    socket.send_to(CALL, (Ipv4Addr::BROADCAST, PORT)).await
}

/// Whether a config has come from where the machine was told to look, or its cloud. What is wrong there does not open the machine to
/// everybody: it is asked for again.
async fn fetch() -> bool {
    let line = std::fs::read_to_string("/proc/cmdline").unwrap_or_default();
    let url =
        line.split_whitespace().rev().find_map(|it| it.strip_prefix(CONFIG_URL)?.strip_prefix('='));
    let service = cloud_metadata::of_this_machine();
    let fetch = async || {
        let client = http_client::client(http_client::trust(None))?;
        let text = match (url, service) {
            (Some(url), _) => Some(from_url(&client, url).await?),
            (None, Some(service)) => service.user_data(&client, cloud_metadata::ADDRESS).await?,
            (None, None) => None,
        };
        let Some(text) = text else { return anyhow::Ok(false) };
        consider(text.clone()).await?;
        ask(|init| init.configure(text, Duration::ZERO, false)).await.map(|_| true)
    };
    loop {
        match fetch().await {
            Ok(has_come) => return has_come,
            Err(error) => say(format!("fetching its config: {error:#}")).await,
        }
        sleep(AGAIN).await;
    }
}

/// `{mac}`, `{serial}` and `{uuid}` stand for the machine's own, so that one server can tell each its own.
async fn from_url(client: &reqwest::Client, url: &str) -> anyhow::Result<String> {
    let mac = hardware::ports().into_iter().next().unwrap_or_default().mac;
    let url = url
        .replace("{mac}", &mac)
        .replace("{serial}", &hardware::firmware_says("product_serial"))
        .replace("{uuid}", &hardware::firmware_says("product_uuid"));
    let body = http_client::body(client.get(url), FRAME_BYTES / 2).await?;
    Ok(config::text_from_bytes(&body.context("the server has none")?)?)
}

/// What PID 1 would do with a config. It reads nothing from the network that was not read here without harm.
async fn consider(text: String) -> anyhow::Result<String> {
    let machine = config::decode(&text)?.machine;
    if let Some(url) = machine.install.and_then(|install| install.image) {
        let proxy = machine.proxy.map(|it| podium_tls::Proxy::new(&it.url, &it.except));
        let trust = http_client::trust(machine.certificates.as_deref());
        let client = http_client::client_with_proxy(trust, &proxy.unwrap_or_default())?;
        let image = http_client::body(client.get(url), IMAGE_BYTES_MAX)
            .await
            .context("machine.install.image")?;
        keep_image(&image.context("machine.install.image: the server has none")?)?;
    }
    Ok(ask(|init| init.configure(text, Duration::ZERO, true)).await?.changes.concat())
}

/// Whole, or not there; and who reads the one before goes on with that.
fn keep_image(image: &[u8]) -> anyhow::Result<()> {
    podium_node_common::atomic_file::replace(IMAGE.as_ref(), image)
        .context("there is no room for the image")
}

async fn describe() -> anyhow::Result<MachineDescription> {
    let status = ask(Client::status).await?;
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

/// Who has had the last word about [`IMAGE`].
type Sender = Option<Fingerprint>;

async fn serve(listener: TcpListener, end: MaintenanceEndpoint) {
    // One at a time changes anything.
    let (places, turn) = (UnauthenticatedPool::new(SESSIONS), Arc::new(Mutex::new(None)));
    loop {
        let Ok((stream, remote)) = listener.accept().await else { continue };
        let (closer, closed) = oneshot::channel::<()>();
        let (place, end, turn) =
            (places.enter(remote.ip(), closer), end.clone(), Arc::clone(&turn));
        tokio::spawn(async move {
            let waiting = async {
                let mut session = end.accept(stream, remote).await?;
                let asked = frame::hear(&mut session.stream, FRAME_BYTES, PATIENCE).await?;
                anyhow::Ok((session, asked, turn.lock().await))
            };
            let served = async {
                let (session, asked, mut sender) = tokio::select! {
                    heard = waiting => heard?,
                    _ = closed => bail!("a newer one has its place"),
                };
                drop(place);
                converse(session, asked, &mut sender).await
            };
            if let Err(error) = served.await {
                tracing::debug!(%remote, "a session ended: {error:#}");
            }
        });
    }
}

/// An image is installed only with a config of who has sent it: a stranger's would be handed the secrets of who comes next.
fn keep_own_image(image: &Path, sender: &mut Sender, now: Fingerprint) -> std::io::Result<()> {
    if *sender != Some(now) && image.exists() {
        std::fs::remove_file(image)?;
    }
    *sender = Some(now);
    Ok(())
}

async fn converse(
    mut session: Session,
    asked: MaintenanceRequest,
    sender: &mut Sender,
) -> anyhow::Result<()> {
    let (answer, then) = answer(asked, &mut session, sender)
        .await
        .unwrap_or_else(|error| (MaintenanceResponse::Refused(format!("{error:#}")), None));
    frame::say(&mut session.stream, &answer, PATIENCE).await?;
    if let Some(request) = then {
        // It ends this process, and may change the address: first the answer has to arrive, which the other end shows by leaving.
        let _ = timeout(PATIENCE, session.stream.read(&mut [0])).await;
        tell(session.remote, request).await;
    }
    Ok(())
}

/// The answer, and what PID 1 is told once that has arrived.
async fn answer(
    asked: MaintenanceRequest,
    session: &mut Session,
    sender: &mut Sender,
) -> anyhow::Result<(MaintenanceResponse, Option<Request>)> {
    let description = describe().await?;
    let waits = description.challenge.is_none() && ask(Client::config).await?.is_none();
    if waits
        && matches!(asked, MaintenanceRequest::Image { .. } | MaintenanceRequest::Config { .. })
    {
        keep_own_image(IMAGE.as_ref(), sender, session.fingerprint)?;
    }
    let said = match asked {
        MaintenanceRequest::Describe => {
            return Ok((MaintenanceResponse::Description(description), None));
        }
        MaintenanceRequest::Unlock { secret } => {
            ask(move |init| init.call(&Request::Unlock { secret, dry_run: true })).await?;
            let then = Request::Unlock { secret, dry_run: false };
            return Ok((
                MaintenanceResponse::Done("opens its STATE, and goes on".to_owned()),
                Some(then),
            ));
        }
        MaintenanceRequest::Image { .. } | MaintenanceRequest::Config { .. } if !waits => {
            return Ok((MaintenanceResponse::Taken, None));
        }
        MaintenanceRequest::Image { bytes } => {
            ensure!(
                bytes <= IMAGE_BYTES_MAX as u64,
                "an image has at most {IMAGE_BYTES_MAX} bytes"
            );
            let mut image = vec![0; usize::try_from(bytes)?];
            timeout(LONG_PATIENCE, session.stream.read_exact(&mut image)).await??;
            keep_image(&image).map(|()| "has the image".to_owned())?
        }
        MaintenanceRequest::Config { text, dry_run: true } => consider(text).await?,
        MaintenanceRequest::Config { text, dry_run } => {
            let said = consider(text.clone()).await?;
            let then = Request::Configure { text, limit: Duration::ZERO, dry_run };
            return Ok((MaintenanceResponse::Done(said), Some(then)));
        }
    };
    Ok((MaintenanceResponse::Done(said), None))
}

async fn tell(from: SocketAddr, request: Request) {
    tracing::info!("{} has told this machine what it waited for", from.ip());
    if let Err(error) = ask(move |init| init.call(&request)).await {
        tracing::error!("{error:#}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_not_installed_for_another_than_who_has_sent_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let (image, mut sender) = (folder.path().join("image"), None);
        let (stranger, administrator) = (Fingerprint([1; 32]), Fingerprint([2; 32]));
        keep_own_image(&image, &mut sender, stranger).expect("there is none");
        std::fs::write(&image, "planted").expect("written");
        for (who, stays) in [(stranger, true), (administrator, false)] {
            keep_own_image(&image, &mut sender, who).expect("looked at");
            assert_eq!(image.exists(), stays);
        }
    }
}
