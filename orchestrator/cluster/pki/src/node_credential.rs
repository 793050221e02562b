//! A worker node's client certificate for the API server (the counterpart of kubelet TLS bootstrapping and certificate rotation). It
//! authenticates the node as `system:node:<name>`.
//!
//! ```text
//!  identity key ── authenticates ──► voter ── signs ──► certificate ─┐
//!  new local key for each certificate ── PKCS#10 request ────────────┴─► identity/api on STATE
//! ```
//!
//! The key never leaves the machine and is replaced at each renewal. The key and certificate share one file, so they are updated
//! atomically. The node's own components do not need the credential: they use sessions authenticated by the identity key
//! ([`podium_uplink::worker`]), which never expires and can also renew an expired credential.
//!
//! The files are readable only by root: `node.pem` holds the certificate and key, `authority.pem` holds the API servers' CA, and
//! `kubeconfig` refers to both. All are regenerated when the CA changes.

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

/// Subdirectory of the identity directory.
const DIRECTORY: &str = "api";
const PAIR: &str = "node.pem";
const AUTHORITY: &str = "authority.pem";
const KUBECONFIG: &str = "kubeconfig";

/// Intervals of the credential reconciler.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RenewalIntervals {
    /// Check interval for a valid certificate. Polling is cheap and tolerates clock jumps.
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
    pace: RenewalIntervals,
}

/// An error from obtaining a credential.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoCredential {
    #[error("cannot generate a key")]
    Key(#[source] rcgen::Error),
    #[error(transparent)]
    Certificate(#[from] NoCertificate),
    #[error("the certificate issued by the voter is invalid")]
    Unfit(#[from] InvalidCredential),
    #[error("cannot write {path}")]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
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
            pace: RenewalIntervals::default(),
        }
    }

    /// Runs forever, publishing the stored certificate's expiry through `held`.
    pub fn run(self, held: watch::Sender<Option<OffsetDateTime>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let renewal = Renewal::of(NODE_LIFE);
            let mut published = self.published.clone();
            published.mark_unchanged();
            let mut until = self.read().map(|held| held.until);
            // Monotonic and wall-clock receipt time of a certificate that has been due ever since it arrived.
            let mut issued: Option<(Instant, OffsetDateTime)> = None;
            loop {
                held.send_if_modified(|known| std::mem::replace(known, until) != until);
                let now = (self.now)();
                // After a clock step the certificate may really have expired, so lift the rate limit.
                issued = issued.filter(|(_, then)| {
                    now.unix_timestamp().abs_diff(then.unix_timestamp()) < 24 * 3600
                });
                issued = issued.filter(|_| until.is_some_and(|until| renewal.is_due(until, now)));
                let age = issued.map(|(issued, _)| issued.elapsed());
                let due = until.is_none_or(|until| renewal.is_due_remote(until, now, age));
                let wait = match due {
                    false => self.pace.check,
                    true => match self.renew().await {
                        Ok(new) => {
                            tracing::info!(until = %new.until.date(), "this node has a new certificate");
                            (until, issued) =
                                (Some(new.until), Some((Instant::now(), (self.now)())));
                            continue;
                        }
                        Err(error @ NoCredential::Certificate(NoCertificate::Unreachable(_))) => {
                            tracing::debug!("{:#}", anyhow::Error::from(error));
                            self.pace.retry
                        }
                        Err(error) => {
                            let error = anyhow::Error::from(error);
                            tracing::warn!("cannot renew this node's certificate: {error:#}");
                            self.pace.refused
                        }
                    },
                };
                tokio::select! {
                    () = tokio::time::sleep(wait) => {}
                    Ok(()) = published.changed() => until = self.read().map(|held| held.until),
                }
            }
        })
    }

    /// Reads the stored credential if it belongs to this node and the current CA.
    pub fn read(&self) -> Option<ValidCredential> {
        let authority_pem = self.published.borrow().authority_pem.clone();
        if atomic_file::read(&self.directory.join(AUTHORITY)).ok()?? != authority_pem.as_bytes() {
            return None;
        }
        let path = self.directory.join(PAIR);
        let read = atomic_file::read(&path).map_err(|error| error.to_string());
        let held = read.and_then(|bytes| {
            let pem = bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
            let held = pem.map(|pem| ValidCredential::parse(&pem, &self.node, &authority_pem));
            held.transpose().map_err(|error| error.to_string())
        });
        held.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), error, "the node credential is invalid and will be regenerated");
            None
        })
    }

    /// Generates a key, obtains a certificate and stores both.
    pub(crate) async fn renew(&self) -> Result<ValidCredential, NoCredential> {
        let key = KeyPair::generate().map_err(NoCredential::Key)?;
        let request = CertificateParams::default().serialize_request(&key);
        let request = request.map_err(NoCredential::Key)?.der().to_vec();
        let certificate = certify(&*self.dial, request).await?;
        let pem = format!("{}\n{}", certificate.trim_end(), key.serialize_pem());
        let authority_pem = self.published.borrow().authority_pem.clone();
        let held = ValidCredential::parse(&pem, &self.node, &authority_pem)?;
        std::fs::create_dir_all(&self.directory)
            .map_err(|source| NoCredential::Write { path: self.directory.clone(), source })?;
        let kubeconfig = certificate::kubeconfig(&self.node);
        let rest = [(AUTHORITY, authority_pem.as_str()), (KUBECONFIG, kubeconfig.as_str())];
        for (file, contents) in rest.into_iter().chain([(PAIR, pem.as_str())]) {
            let path = self.directory.join(file);
            atomic_file::replace(&path, contents.as_bytes())
                .map_err(|source| NoCredential::Write { path, source })?;
        }
        Ok(held)
    }
}

#[cfg(test)]
mod tests;
