//! Tokens of ServiceAccounts: JSON Web Tokens (RFC 7519) that the cluster signs and nobody keeps.
//!
//! ```text
//!  pipeline::token ── claims ──► Keys ── signature ──► a pod, a person, another program
//!                                  ▲                        │ Authorization: Bearer …
//!                  /podium/tokens ─┘ ◄── opened ── http ◄───┘
//! ```
//!
//! The cluster has keys for nothing else, so whatever one of them has signed is a token of this cluster; who else wants to check it
//! finds their public halves at `/openid/v1/jwks`. The keys are in the store beside the certificate authority, so all voters have
//! them and no object of the API shows them. One signs, all count: so a key is replaced while its tokens live ([`crate::key_rotation`]).
//!
//! A token is good for as long as what it names is there ([`crate::authentication::service_account`]): it need not be taken back.

mod claims;
mod keys;

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use podium_store::{Guard, Operation, Revision, Transaction, TransactionId, View};

pub use claims::{BoundObjects, Claims, ObjectRef};
pub use keys::{KeyError, Keys, StoredKey};

/// Where the keys are in the store. Outside of `/registry/`: no object of the API is there.
pub const KEY: &str = "/podium/tokens";
/// Who issues tokens if nobody says otherwise: the name by which pods reach the API.
pub const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// What the token of every pod asks for, in seconds: an odd number, by which it is known from one that somebody has chosen.
pub(crate) const POD_SECONDS: i64 = 3607;

/// The longest life of a token, in seconds. There is an end to it, so that the keys can be replaced.
pub const SECONDS_MAX: i64 = 365 * 24 * 3600;

/// Whether the cluster gives tokens. It does from its beginning, unless it was made before there were any.
#[must_use]
pub fn are_given(state: &View) -> bool {
    state.get(KEY).is_some()
}

/// Gives a cluster its keys, unless it has some: then it is refused, as there are keys for ever.
///
/// # Errors
/// When there is no randomness.
pub fn beginning(id: TransactionId) -> Result<Transaction, KeyError> {
    let value = Keys::make()?.into();
    let operations = vec![Operation::Put { key: KEY.into(), value }];
    Ok(Transaction { id, guards: vec![Guard::Absent(KEY.into())], operations })
}

/// The keys of the present state, read once for each change of them. Clones share what was read.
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
    /// `None` if the cluster has none yet.
    pub(crate) fn of(&self, state: &View) -> Option<Arc<Keys>> {
        let record = state.get(KEY)?;
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((revision, keys)) = &*known
            && *revision == record.mod_revision
        {
            return Some(Arc::clone(keys));
        }
        match Keys::read(&record.value) {
            Ok(keys) => {
                let keys = Arc::new(keys);
                *known = Some((record.mod_revision, Arc::clone(&keys)));
                Some(keys)
            }
            Err(error) => {
                tracing::error!(%error, "the cluster's keys for tokens cannot be used");
                None
            }
        }
    }
}
