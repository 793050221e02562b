//! TCP transport for BGP sessions, with reconnection.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{CloseReason, Peer, Routes, Session};

/// The delay between connection attempts. The two minutes that the RFC suggests are meant for routers with a million
/// routes.
const RETRY: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("connection to the router failed: {0}")]
    Socket(#[from] io::Error),
    #[error("the router closed the connection")]
    Closed,
    #[error(transparent)]
    Ended(#[from] CloseReason),
}

/// Advertises `routes` to a router until the future is dropped. Dropping closes the connection, which withdraws the
/// routes. `report` receives `None` when a session is established, and the error when a session fails.
pub async fn advertise_to_router(
    peer: Peer,
    mut routes: watch::Receiver<Routes>,
    report: impl Fn(Option<String>),
) -> Infallible {
    loop {
        let Err(failure) = run_session(peer, &mut routes, || report(None)).await;
        report(Some(failure.to_string()));
        sleep(RETRY).await;
    }
}

#[allow(
    clippy::arithmetic_side_effects,
    reason = "the wake time is at most one 16-bit hold time ahead"
)]
/// Connects to a BGP peer and keeps it supplied with `routes` until the session fails. Calls `on_established` once.
async fn run_session(
    peer: Peer,
    routes: &mut watch::Receiver<Routes>,
    on_established: impl FnOnce(),
) -> Result<Infallible, Failure> {
    let io_timeout = Duration::from_secs(peer.hold_seconds.into());
    let connected = timeout(io_timeout, TcpStream::connect(peer.address)).await;
    let mut stream = connected.map_err(|_| CloseReason::HoldTimerExpired)??;
    stream.set_nodelay(true)?;
    let started_at = Instant::now();
    let mut session = Session::new(peer, stream.local_addr()?.ip(), Duration::ZERO);
    let mut on_established = Some(on_established);
    let mut received = Ok(());
    let mut buffer = [0; 1024];
    loop {
        let advanced = received
            .and_then(|()| session.advance(&routes.borrow_and_update(), started_at.elapsed()));
        // Send before returning an error, because the output may hold the NOTIFICATION that reports it.
        let sent = timeout(io_timeout, stream.write_all(&session.take_output())).await;
        advanced?;
        sent.map_err(|_| CloseReason::HoldTimerExpired)??;
        if session.is_established()
            && let Some(on_established) = on_established.take()
        {
            on_established();
        }
        let wake = session.next_wake();
        tokio::select! {
            // Read pending input before checking timers: this process may have been the one that stalled.
            biased;
            length = stream.read(&mut buffer) => match length? {
                0 => return Err(Failure::Closed),
                length => received = session.receive(&buffer[..length], started_at.elapsed()),
            },
            Ok(()) = routes.changed() => {}
            () = sleep_until(started_at + wake.unwrap_or_default()), if wake.is_some() => {}
        }
    }
}
