//! Opens a connection to a machine by its key, at whichever of its addresses answers first.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::stream::{FuturesUnordered, StreamExt as _};
use podium_bootstrap::Fingerprint;

use crate::peers::Shared;
use crate::tls::{AuthenticatedStream, Protocol};

/// The reason why no connection to a machine could be opened.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReachError {
    #[error("no address is known for the machine")]
    NoAddress,
    #[error("{0} does not answer")]
    TimedOut(SocketAddr),
    #[error("{address}: {source}")]
    Connect { address: SocketAddr, source: Arc<io::Error> },
    #[error("{address} is another machine ({found})")]
    AnotherMachine { address: SocketAddr, found: Fingerprint },
    /// One error for each address, because any of them may be the machine's current address.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Several(Vec<Self>),
}

impl ReachError {
    fn combine(mut errors: Vec<Self>) -> Self {
        if errors.len() > 1 {
            return Self::Several(errors);
        }
        errors.pop().unwrap_or(Self::NoAddress)
    }

    /// Whether the machine runs, but its node process does not listen or has just exited.
    pub(crate) fn is_process_down(&self) -> bool {
        use io::ErrorKind::{ConnectionRefused, ConnectionReset, UnexpectedEof};

        let Self::Connect { source, .. } = self else { return false };
        matches!(source.kind(), ConnectionRefused | ConnectionReset | UnexpectedEof)
    }
}

impl Shared {
    /// Dials all addresses concurrently and returns the first connection whose peer presents the expected key.
    pub(crate) async fn reach(
        &self,
        key: &[u8],
        addresses: &[SocketAddr],
        protocol: Protocol,
    ) -> Result<AuthenticatedStream, ReachError> {
        let mut attempts = FuturesUnordered::new();
        for (rank, address) in addresses.iter().enumerate() {
            attempts.push(async move { (rank, self.connect(key, *address, protocol).await) });
        }
        let mut errors_by_rank = BTreeMap::new();
        while let Some((rank, attempt)) = attempts.next().await {
            match attempt {
                Ok(secured) => return Ok(secured),
                Err(error) => errors_by_rank.insert(rank, error),
            };
        }
        Err(ReachError::combine(errors_by_rank.into_values().collect()))
    }

    /// Connects to one address, and lets a user's request wait for a restarting process. Each address is retried on
    /// its own, so that a former address which does not answer cannot delay the current one.
    async fn connect(
        &self,
        key: &[u8],
        address: SocketAddr,
        protocol: Protocol,
    ) -> Result<AuthenticatedStream, ReachError> {
        let started = tokio::time::Instant::now();
        loop {
            let error = match self.connect_once(key, address, protocol).await {
                Ok(secured) => return Ok(secured),
                Err(error) => error,
            };
            let should_wait = protocol.carries_user_requests() && error.is_process_down();
            if !should_wait || started.elapsed() >= self.pace.connect {
                return Err(error);
            }
            tokio::time::sleep(self.pace.retry_min).await;
        }
    }

    async fn connect_once(
        &self,
        key: &[u8],
        address: SocketAddr,
        protocol: Protocol,
    ) -> Result<AuthenticatedStream, ReachError> {
        let attempt =
            tokio::time::timeout(self.pace.connect, self.tls.connect(address, protocol)).await;
        let attempt = attempt.map_err(|_| ReachError::TimedOut(address))?;
        let secured =
            attempt.map_err(|error| ReachError::Connect { address, source: Arc::new(error) })?;
        if secured.key != key {
            self.address_book().record_key(address, secured.fingerprint, self.now());
            return Err(ReachError::AnotherMachine { address, found: secured.fingerprint });
        }
        Ok(secured)
    }
}
