//! The credential of a machine without an API of its own: by it, its node is a client of the API like any other, as
//! `system:node:<name>`.
//!
//! ```text
//!  identity key ── proves the node ──► voter ── signs ──► certificate ─┐
//!  a key made here, for one certificate ── PKCS#10 request ────────────┴─► identity/api on STATE
//! ```
//!
//! The key never leaves the machine, and goes with its certificate: each renewal makes another. What is on the disk is whole,
//! and of one pair, because it is one file. The machine's own parts do not need it: their calls go over sessions by the
//! identity key ([`podium_uplink::worker`]), which no date ends, and by which an expired credential is renewed as well.
//!
//! In the folder, readable by root alone: `node.pem` has the certificate and the key, `authority.pem` by whom the API's
//! servers are certified, and `kubeconfig` names both. All is made anew when the authority changes.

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

/// Below the folder of the identity.
const FOLDER: &str = "api";
const PAIR: &str = "node.pem";
const AUTHORITY: &str = "authority.pem";
const KUBECONFIG: &str = "kubeconfig";

/// How often a keeper looks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RenewalIntervals {
    /// At a certificate that is fine; clocks jump, and looking costs nothing.
    pub(crate) look: Duration,
    /// After an attempt that reached nobody.
    pub(crate) retry: Duration,
    /// After one that was refused.
    pub(crate) refused: Duration,
}

impl Default for RenewalIntervals {
    fn default() -> Self {
        Self {
            look: Duration::from_secs(10),
            retry: Duration::from_secs(5),
            refused: Duration::from_secs(60),
        }
    }
}

/// Keeps the credential: on the disk, and renewed.
pub struct CredentialRenewer {
    folder: PathBuf,
    node: String,
    published: watch::Receiver<PublishedKeys>,
    dial: Arc<dyn Dial>,
    now: Box<dyn Fn() -> OffsetDateTime + Send + Sync>,
    pace: RenewalIntervals,
}

/// Why there is no new credential.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoCredential {
    #[error("make a key")]
    Key(#[source] rcgen::Error),
    #[error(transparent)]
    Certificate(#[from] NoCertificate),
    #[error("the voter's certificate")]
    Unfit(#[from] InvalidCredential),
    #[error("write {path}")]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl CredentialRenewer {
    /// For the node of this name; `identity`: the folder of the machine's identity; `dial`: the way to voters.
    pub fn new(
        identity: &Path,
        node: &str,
        published: watch::Receiver<PublishedKeys>,
        dial: Arc<dyn Dial>,
    ) -> Self {
        Self {
            folder: identity.join(FOLDER),
            node: node.to_owned(),
            published,
            dial,
            now: Box::new(OffsetDateTime::now_utc),
            pace: RenewalIntervals::default(),
        }
    }

    /// Keeps it for ever; `held` has the end of the certificate that is on the disk.
    pub fn run(self, held: watch::Sender<Option<OffsetDateTime>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let renewal = Renewal::of(NODE_LIFE);
            let mut published = self.published.clone();
            published.mark_unchanged();
            let mut until = self.read().map(|held| held.until);
            // When one came that has looked wrong ever since, by both clocks.
            let mut issued: Option<(Instant, OffsetDateTime)> = None;
            loop {
                held.send_if_modified(|known| std::mem::replace(known, until) != until);
                let now = (self.now)();
                // By a clock that has been set since, it may be wrong for another reason: it is over.
                issued = issued.filter(|(_, then)| {
                    now.unix_timestamp().abs_diff(then.unix_timestamp()) < 24 * 3600
                });
                issued = issued.filter(|_| until.is_some_and(|until| renewal.is_due(until, now)));
                let age = issued.map(|(issued, _)| issued.elapsed());
                let due = until.is_none_or(|until| renewal.is_due_of_another(until, now, age));
                let wait = match due {
                    false => self.pace.look,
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
                            tracing::warn!("this node's certificate is not renewed: {error:#}");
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

    /// What is on the disk, if it is a credential of this node by the authority as it is now.
    pub fn read(&self) -> Option<ValidCredential> {
        let authority_pem = self.published.borrow().authority_pem.clone();
        if atomic_file::read(&self.folder.join(AUTHORITY)).ok()?? != authority_pem.as_bytes() {
            return None;
        }
        let path = self.folder.join(PAIR);
        let read = atomic_file::read(&path).map_err(|error| error.to_string());
        let held = read.and_then(|bytes| {
            let pem = bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
            let held = pem.map(|pem| ValidCredential::parse(&pem, &self.node, &authority_pem));
            held.transpose().map_err(|error| error.to_string())
        });
        held.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), error, "the credential is made anew");
            None
        })
    }

    /// Makes a key, has it certified, and keeps both.
    pub(crate) async fn renew(&self) -> Result<ValidCredential, NoCredential> {
        let key = KeyPair::generate().map_err(NoCredential::Key)?;
        let request = CertificateParams::default().serialize_request(&key);
        let request = request.map_err(NoCredential::Key)?.der().to_vec();
        let certificate = certify(&*self.dial, request).await?;
        let pem = format!("{}\n{}", certificate.trim_end(), key.serialize_pem());
        let authority_pem = self.published.borrow().authority_pem.clone();
        let held = ValidCredential::parse(&pem, &self.node, &authority_pem)?;
        std::fs::create_dir_all(&self.folder)
            .map_err(|source| NoCredential::Write { path: self.folder.clone(), source })?;
        let kubeconfig = certificate::kubeconfig(&self.node);
        let rest = [(AUTHORITY, authority_pem.as_str()), (KUBECONFIG, kubeconfig.as_str())];
        for (file, contents) in rest.into_iter().chain([(PAIR, pem.as_str())]) {
            let path = self.folder.join(file);
            atomic_file::replace(&path, contents.as_bytes())
                .map_err(|source| NoCredential::Write { path, source })?;
        }
        Ok(held)
    }
}

#[cfg(test)]
mod tests;
