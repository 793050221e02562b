//! A worker node's client certificate for the API server (the counterpart of kubelet TLS bootstrapping and certificate
//! rotation). It authenticates the node as `system:node:<name>`.
//!
//! ```text
//!  identity key ── authenticates ──► voter ── signs ──► certificate ─┐
//!  new local key for each certificate ── PKCS#10 request ────────────┴─► identity/api on STATE
//! ```
//!
//! The key never leaves the machine and is replaced at each renewal. The key and certificate share one file, so they
//! are updated atomically. The node's own components do not need the credential: they use sessions authenticated by the
//! identity key ([`podium_uplink::worker`]), which never expires and can also renew an expired credential.
//!
//! The files are readable only by root: `node.pem` holds the certificate and key, `authority.pem` holds the API
//! servers' CA, and `kubeconfig` refers to both. All are regenerated when the CA changes.

mod certificate;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use podium_node_common::atomic_file;
use podium_uplink::worker::{Dial, NoCertificate, certify};
use rcgen::{CertificateParams, KeyPair};
use time::OffsetDateTime;
use tokio::sync::watch;

use crate::ca::renewal::Renewal;
use crate::ca::{NODE_LIFE, PublishedKeys};

pub use certificate::{InvalidCredential, ValidCredential};

/// The credential's directory, relative to the identity directory.
const DIRECTORY: &str = "api";
const PAIR: &str = "node.pem";
const AUTHORITY: &str = "authority.pem";
const KUBECONFIG: &str = "kubeconfig";

/// Intervals of the credential reconciler.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RenewalIntervals {
    /// Interval between checks of a valid certificate. Polling is cheap and tolerates clock jumps.
    pub(crate) check: Duration,
    /// Retry delay when no voter is reachable.
    pub(crate) retry: Duration,
    /// Retry delay after a rejection.
    pub(crate) refused: Duration,
}

impl Default for RenewalIntervals {
    fn default() -> Self {
        Self {
            check: Duration::from_secs(10),
            retry: Duration::from_secs(5),
            refused: Duration::from_secs(60),
        }
    }
}

/// Stores and renews the node credential.
pub struct CredentialRenewer {
    directory: PathBuf,
    node: String,
    published: watch::Receiver<PublishedKeys>,
    dial: Arc<dyn Dial>,
    now: Box<dyn Fn() -> OffsetDateTime + Send + Sync>,
    intervals: RenewalIntervals,
}

/// An error from obtaining a credential.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoCredential {
    #[error("cannot generate a key")]
    Key(#[source] rcgen::Error),
    #[error(transparent)]
    Certificate(#[from] NoCertificate),
    #[error("the certificate issued by the voter is invalid")]
    Invalid(#[from] InvalidCredential),
    #[error("cannot write {path}")]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// When a certificate arrived, by both clocks.
#[derive(Clone, Copy)]
struct Receipt {
    monotonic: Instant,
    wall: OffsetDateTime,
}

impl Receipt {
    fn is_within_a_day_of(self, now: OffsetDateTime) -> bool {
        now.unix_timestamp().abs_diff(self.wall.unix_timestamp()) < 24 * 3600
    }
}

impl CredentialRenewer {
    /// Creates the reconciler for a node. `identity` is the identity directory, and `dial` connects to voters.
    pub fn new(
        identity: &Path,
        node: &str,
        published: watch::Receiver<PublishedKeys>,
        dial: Arc<dyn Dial>,
    ) -> Self {
        Self {
            directory: identity.join(DIRECTORY),
            node: node.to_owned(),
            published,
            dial,
            now: Box::new(OffsetDateTime::now_utc),
            intervals: RenewalIntervals::default(),
        }
    }

    /// Renews the node's certificate when it is missing or due, and publishes its expiry through `expiry`. Never
    /// returns.
    pub fn run(self, expiry: watch::Sender<Option<OffsetDateTime>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let renewal = Renewal::for_lifetime(NODE_LIFE);
            let mut published = self.published.clone();
            published.mark_unchanged();
            let mut until = self.read().map(|credential| credential.until);
            // When the certificate arrived, if it has been due ever since. This limits the rate of renewals.
            let mut receipt: Option<Receipt> = None;
            loop {
                expiry.send_if_modified(|known| std::mem::replace(known, until) != until);
                let now = (self.now)();
                let is_still_due = until.is_some_and(|until| renewal.is_due(until, now));
                // After a clock step the certificate may really have expired, so lift the rate limit.
                if !is_still_due || receipt.is_some_and(|receipt| !receipt.is_within_a_day_of(now))
                {
                    receipt = None;
                }
                let time_since_receipt = receipt.map(|receipt| receipt.monotonic.elapsed());
                let mut delay = self.intervals.check;
                if until.is_none_or(|until| renewal.is_due_remote(until, now, time_since_receipt)) {
                    match self.renew().await {
                        Ok(credential) => {
                            tracing::info!(until = %credential.until.date(), "this node has a new certificate");
                            until = Some(credential.until);
                            receipt =
                                Some(Receipt { monotonic: Instant::now(), wall: (self.now)() });
                            continue;
                        }
                        Err(error) => delay = self.report_failure(error),
                    }
                }
                tokio::select! {
                    () = tokio::time::sleep(delay) => {}
                    Ok(()) = published.changed() => until = self.read().map(|credential| credential.until),
                }
            }
        })
    }

    /// Logs a failed renewal and returns the delay before the next attempt.
    fn report_failure(&self, error: NoCredential) -> Duration {
        let is_unreachable =
            matches!(error, NoCredential::Certificate(NoCertificate::Unreachable(_)));
        let error = anyhow::Error::from(error);
        if is_unreachable {
            tracing::debug!("{error:#}");
            self.intervals.retry
        } else {
            tracing::warn!("cannot renew this node's certificate: {error:#}");
            self.intervals.refused
        }
    }

    /// Reads the stored credential if it belongs to this node and the current CA.
    pub fn read(&self) -> Option<ValidCredential> {
        let authority_pem = self.published.borrow().authority_pem.clone();
        if atomic_file::read(&self.directory.join(AUTHORITY)).ok()?? != authority_pem.as_bytes() {
            return None;
        }
        let path = self.directory.join(PAIR);
        let error = match atomic_file::read(&path) {
            Ok(None) => return None,
            Ok(Some(bytes)) => match ValidCredential::parse(
                &String::from_utf8_lossy(&bytes),
                &self.node,
                &authority_pem,
            ) {
                Ok(credential) => return Some(credential),
                Err(error) => error.to_string(),
            },
            Err(error) => error.to_string(),
        };
        tracing::warn!(path = %path.display(), error, "the node credential is invalid and will be regenerated");
        None
    }

    /// Generates a key, obtains a certificate and stores both.
    pub(crate) async fn renew(&self) -> Result<ValidCredential, NoCredential> {
        let key = KeyPair::generate().map_err(NoCredential::Key)?;
        let request = CertificateParams::default().serialize_request(&key);
        let request = request.map_err(NoCredential::Key)?.der().to_vec();
        let certificate = certify(&*self.dial, request).await?;
        let pem = format!("{}\n{}", certificate.trim_end(), key.serialize_pem());
        let authority_pem = self.published.borrow().authority_pem.clone();
        let credential = ValidCredential::parse(&pem, &self.node, &authority_pem)?;
        std::fs::create_dir_all(&self.directory)
            .map_err(|source| NoCredential::Write { path: self.directory.clone(), source })?;
        let kubeconfig = certificate::kubeconfig(&self.node);
        for (file, contents) in
            [(AUTHORITY, &authority_pem), (KUBECONFIG, &kubeconfig), (PAIR, &pem)]
        {
            let path = self.directory.join(file);
            atomic_file::replace(&path, contents.as_bytes())
                .map_err(|source| NoCredential::Write { path, source })?;
        }
        Ok(credential)
    }
}

#[cfg(test)]
mod tests;
