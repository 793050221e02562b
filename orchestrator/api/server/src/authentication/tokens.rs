//! Service account tokens: JSON Web Tokens (RFC 7519) that the cluster signs and does not store.
//!
//! ```text
//!  pipeline::token ── claims ──► Keys ── signature ──► pod, user or other client
//!                                  ▲                          │ Authorization: Bearer …
//!                  /podium/tokens ─┘ ◄── verified ── http ◄───┘
//! ```
//!
//! The keys sign nothing but this cluster's tokens. External verifiers find the public keys at `/openid/v1/jwks`. The
//! keys are stored next to the CA, so all API servers have them and no API object exposes them. One key signs and all
//! keys verify, which allows rotation while tokens are in use ([`crate::key_rotation`]).
//!
//! A token is valid only while its bound objects exist ([`crate::authentication::service_account`]), so it needs no
//! revocation.

mod claims;
mod keys;

use std::fmt;
use std::sync::{Arc, Mutex};

use podium_std_ext::MutexExt as _;
use podium_store::{Guard, Operation, Revision, Transaction, TransactionId, View};

pub use claims::{BoundObjects, Claims, ObjectRef};
pub use keys::{KeyError, Keys, StoredKey};

/// Store key of the signing keys. It is outside `/registry/`, so it is not an API object.
pub const KEY: &str = "/podium/tokens";
/// The default issuer: the in-cluster URL of the API server.
pub const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// Lifetime requested for the default pod token, in seconds. The unusual value distinguishes it from a user-chosen one.
pub(crate) const POD_SECONDS: i64 = 3607;

/// Maximum token lifetime in seconds. The limit allows old signing keys to be retired.
pub const SECONDS_MAX: i64 = 365 * 24 * 3600;

/// Returns true if the cluster has signing keys. Only clusters that predate token support lack them.
#[must_use]
pub fn are_enabled(state: &View) -> bool {
    state.get(KEY).is_some()
}

/// Builds the transaction that creates the initial signing keys. The store rejects it if keys exist.
///
/// # Errors
/// Fails if the random number generator fails.
pub fn initial_keys(id: TransactionId) -> Result<Transaction, KeyError> {
    let value = Keys::make()?.into();
    let operations = vec![Operation::Put { key: KEY.into(), value }];
    Ok(Transaction { id, guards: vec![Guard::Absent(KEY.into())], operations })
}

/// Cache of the current signing keys, parsed once per change and shared between clones.
#[derive(Clone, Default)]
pub(crate) struct KeyRing(Arc<Mutex<CachedKeys>>);

/// The keys, and the revision at which they were written.
type CachedKeys = Option<(Revision, Arc<Keys>)>;

impl fmt::Debug for KeyRing {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("KeyRing")
    }
}

impl KeyRing {
    /// Returns the keys, or `None` if the cluster has none yet.
    pub(crate) fn keys(&self, state: &View) -> Option<Arc<Keys>> {
        let record = state.get(KEY)?;
        let mut cached = self.0.lock_unpoisoned();
        if let Some((revision, keys)) = &*cached
            && *revision == record.mod_revision
        {
            return Some(Arc::clone(keys));
        }
        match Keys::read(&record.value) {
            Ok(keys) => {
                let keys = Arc::new(keys);
                *cached = Some((record.mod_revision, Arc::clone(&keys)));
                Some(keys)
            }
            Err(error) => {
                tracing::error!(%error, "cannot load the cluster's token-signing keys");
                None
            }
        }
    }
}
