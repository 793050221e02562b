//! Tries the registry and mirrors (endpoints) of one image pull in order, with retries.
//!
//! Every manifest and blob is requested from each endpoint in order until one delivers it. Endpoints with a transient
//! failure are retried only after the others have been tried, so a mirror that is down does not delay the pull by its
//! retries.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::PullError;
use crate::config::{Config, Credential, Retries};
use crate::reference::{Digest, Reference};
use crate::registry::{Endpoint, RegistryError, endpoints};

/// An image repository, as served by its registry and that registry's mirrors.
pub(super) struct RemoteRepository<'a> {
    pub(super) reference: &'a Reference,
    pub(super) endpoints: Vec<Arc<Endpoint>>,
    retries: Retries,
}

/// The result of the first endpoint that succeeded.
pub(super) struct Success<T> {
    pub(super) value: T,
    pub(super) index: usize,
    /// The indexes of endpoints that failed with anything but 404.
    pub(super) faulty: Vec<usize>,
}

impl<'a> RemoteRepository<'a> {
    pub(super) fn new(
        config: &Config,
        reference: &'a Reference,
        credential: Option<&Credential>,
    ) -> Result<Self, PullError> {
        let mut remote = Self { reference, endpoints: Vec::new(), retries: config.retries };
        remote.endpoints =
            endpoints(config, reference, credential).map_err(|error| remote.failed(error))?;
        Ok(remote)
    }

    /// Runs `attempt` on one endpoint after another until it succeeds.
    pub(super) async fn any<'s, T, F>(
        &'s self,
        attempt: impl Fn(&'s Endpoint) -> F,
    ) -> Result<Success<T>, PullError>
    where
        F: Future<Output = Result<T, PullError>>,
    {
        self.any_with_progress(attempt, || 0).await
    }

    /// Runs `attempt` at each endpoint in order until one succeeds, and retries those with transient errors after a
    /// backoff. As in containerd, only failures without progress count: the retries start over whenever `count_bytes`,
    /// the size downloaded so far, exceeds all of its earlier results.
    pub(super) async fn any_with_progress<'s, T, F>(
        &'s self,
        attempt: impl Fn(&'s Endpoint) -> F,
        count_bytes: impl Fn() -> u64,
    ) -> Result<Success<T>, PullError>
    where
        F: Future<Output = Result<T, PullError>>,
    {
        let mut most_bytes = count_bytes();
        let mut pending: Vec<usize> = (0..self.endpoints.len()).collect();
        let mut retries = self.retries;
        let mut errors = BTreeMap::new();
        loop {
            let mut retry_after = None;
            for index in std::mem::take(&mut pending) {
                errors.remove(&index);
                let error = match attempt(&self.endpoints[index]).await {
                    Ok(value) => return Ok(Success { value, index, faulty: log_faulty(errors) }),
                    Err(error @ PullError::Disk { .. }) => return Err(error),
                    Err(error) => error,
                };
                let delay = error.last_registry_error().and_then(RegistryError::retry_after);
                if delay.is_some_and(|delay| delay <= Retries::RETRY_AFTER_MAX) {
                    retry_after = retry_after.max(delay);
                    pending.push(index);
                }
                errors.insert(index, error);
            }
            let bytes = count_bytes();
            if bytes > most_bytes {
                most_bytes = bytes;
                retries = self.retries;
            }
            match retry_after.and_then(|minimum| retries.next_delay(minimum)) {
                Some(delay) => tokio::time::sleep(delay).await,
                None => return Err(self.combine(errors)),
            }
        }
    }

    /// Retries a request to a single endpoint.
    pub(super) async fn retry<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, PullError>
    where
        F: Future<Output = Result<T, RegistryError>>,
    {
        let mut retries = self.retries;
        loop {
            let error = match attempt().await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let delay = error.retry_after().and_then(|minimum| retries.next_delay(minimum));
            tokio::time::sleep(delay.ok_or_else(|| self.failed(error))?).await;
        }
    }

    /// Combines the endpoints' errors into one that lists them all. If an endpoint delivered invalid content, only that
    /// error is reported.
    fn combine(&self, errors: BTreeMap<usize, PullError>) -> PullError {
        let mut registry_errors = Vec::new();
        for error in errors.into_values() {
            let PullError::Registry { places, .. } = error else { return error };
            registry_errors.extend(places);
        }
        PullError::Registry { reference: self.reference.to_string(), places: registry_errors }
    }

    pub(super) fn verify(
        &self,
        what: &'static str,
        expected: &Digest,
        actual: &Digest,
    ) -> Result<(), PullError> {
        if expected == actual {
            return Ok(());
        }
        let (expected, actual) = (expected.clone(), actual.clone());
        Err(PullError::Digest { reference: self.reference.to_string(), what, expected, actual })
    }

    pub(super) fn invalid(&self, reason: String) -> PullError {
        PullError::Invalid { reference: self.reference.to_string(), reason }
    }

    pub(super) fn failed(&self, error: RegistryError) -> PullError {
        PullError::Registry { reference: self.reference.to_string(), places: vec![error] }
    }
}

impl PullError {
    /// The error of the last endpoint, which is normally the registry itself.
    #[must_use]
    pub fn last_registry_error(&self) -> Option<&RegistryError> {
        if let Self::Registry { places, .. } = self { places.last() } else { None }
    }
}

/// Logs the failures that a fallback would otherwise hide, and returns the endpoints that failed for a reason other
/// than missing content.
fn log_faulty(errors: BTreeMap<usize, PullError>) -> Vec<usize> {
    let mut faulty = Vec::new();
    for (index, error) in errors {
        if matches!(error.last_registry_error(), Some(RegistryError::NotFound { .. })) {
            tracing::info!(%error, "content not found at one registry endpoint; pulled it from another");
        } else {
            tracing::warn!(%error, "a registry endpoint failed; pulled from another endpoint");
            faulty.push(index);
        }
    }
    faulty
}
