//! The audit log: who has asked the API for what, and what came of it. Policy and events are those of `audit.k8s.io/v1`.
//!
//! ```text
//!  a request ──► policy ──► Witness ── an event at each stage ──► a queue for each sink ──┬─► files on STATE
//!                              ▲                                                          ├─► a webhook
//!    authorizer, admission ── notes                                                       └─► the machine's log
//! ```
//!
//! The AuditLog `cluster` says all of it, and each server reads it from its own state. Without one a request costs one look-up.
//!
//! Invariants: no request waits for a sink; what a sink does not take in time is dropped, counted and said. No token that the API
//! gives or is shown, and no machine's config, is in an event. Strangers make few events, so they cannot wash others out.
//!
//! Deliberately elsewhere: what a path asks for (`request_info`), and following an answer to its end (`http::audited`).

pub(crate) mod annotations;
mod context;
mod delivery;
pub mod files;
mod objects;
mod policy;
mod queue;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use podium_types::kind::resources;
use podium_types::kinds::podium::audit_log::CLUSTER;
use podium_types::object::{bool_at, i64_at};
use podium_types::{ObjectKey, ViewError, from_value};
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::decode_cache::DecodeCache;
use crate::environment::Environment;
use crate::request_info::RequestInfo;
use crate::webhook_client::WebhookTarget;

use policy::Policy;
use queue::{Queue, Sink};

pub(crate) use context::{AuditContext, Origin};

/// Of strangers' requests one in this time is written down: days of that fit the files that are kept by default.
const STRANGER_INTERVAL: Duration = Duration::from_secs(1);
/// So many may come at once: a client with an old token asks for all of discovery.
const STRANGER_BURST: u32 = 200;

/// Writes down the requests of one server.
pub(crate) struct Auditor {
    environment: Environment,
    /// Where sinks are served: not on the strangers' thread.
    home: Handle,
    key: String,
    setup: DecodeCache<Option<Arc<AuditConfig>>>,
    folder: OnceLock<PathBuf>,
    /// By [`Sink::place`].
    queues: [Mutex<Queue>; 3],
    /// How many of them are being emptied.
    busy: watch::Sender<usize>,
    closed: watch::Sender<bool>,
    strangers: Mutex<UnauthenticatedBudget>,
}

/// What an AuditLog says.
struct AuditConfig {
    policy: Policy,
    sinks: Vec<Arc<Sink>>,
}

/// How much has been written of those who have proven nothing.
#[derive(Default)]
struct UnauthenticatedBudget {
    /// Until when, by the monotonic clock, their allowance is spent.
    spent_until: Duration,
    left_out: u64,
}

impl Auditor {
    pub(crate) fn new(environment: Environment, home: Handle) -> Arc<Self> {
        Arc::new(Self {
            environment,
            home,
            key: ObjectKey::new(resources::AUDIT_LOGS, "", CLUSTER).storage_key(),
            setup: DecodeCache::default(),
            folder: OnceLock::new(),
            queues: Default::default(),
            busy: watch::Sender::new(0),
            closed: watch::Sender::new(false),
            strangers: Mutex::default(),
        })
    }

    /// Says where files go.
    pub(crate) fn write_into(&self, folder: PathBuf) {
        // A second word would be no other.
        let _ = self.folder.set(folder);
    }

    /// Begins to follow a request, if the policy wants that.
    pub(crate) fn witness(
        self: &Arc<Self>,
        origin: &Origin<'_>,
        asked: &RequestInfo,
    ) -> Option<Box<AuditContext>> {
        let setup = self.setup()?;
        let verdict = setup.policy.verdict(origin.user, asked)?;
        let left_out = match origin.is_stranger() {
            true => {
                let now = self.environment.clock.now().monotonic;
                self.strangers.lock().unwrap_or_else(PoisonError::into_inner).let_in(now)?
            }
            false => 0,
        };
        let witness =
            AuditContext::begin((Arc::clone(self), setup), origin, asked, verdict, left_out);
        Some(Box::new(witness))
    }

    fn setup(&self) -> Option<Arc<AuditConfig>> {
        let state = self.environment.store.local();
        let record = state.get(&self.key)?;
        let read = || AuditConfig::read(&record.value).map(Arc::new);
        Option::clone(&self.setup.recall(&self.key, || std::iter::once(record), |_| read()))
    }
}

impl AuditConfig {
    fn read(record: &[u8]) -> Option<Self> {
        let object: Value = serde_json::from_slice(record).ok()?;
        let spec = &object["spec"];
        let complain =
            |error: &ViewError| tracing::error!(%error, "the audit policy cannot be read");
        let policy = from_value(&spec["policy"]).inspect_err(complain).ok()?;
        let file = spec.get("file").map(|file| {
            let number = |field| i64_at(file, &[field]).unwrap_or(1).unsigned_abs();
            let file_bytes = number("maxSize").saturating_mul(1024 * 1024);
            Sink::File(files::RetentionLimits { file_bytes, backups: number("maxBackups") })
        });
        let webhook =
            spec.get("webhook").map(|it| Sink::Webhook(WebhookTarget::of(&it["clientConfig"])));
        let log = bool_at(spec, &["machineLog"]).then_some(Sink::MachineLog);
        let sinks = [file, webhook, log].into_iter().flatten().map(Arc::new).collect();
        Some(Self { policy, sinks })
    }
}

impl UnauthenticatedBudget {
    /// If one more may be written down: how many were left out before it.
    fn let_in(&mut self, now: Duration) -> Option<u64> {
        let spent_until = self.spent_until.max(now).saturating_add(STRANGER_INTERVAL);
        if spent_until > now.saturating_add(STRANGER_INTERVAL.saturating_mul(STRANGER_BURST)) {
            self.left_out = self.left_out.saturating_add(1);
            return None;
        }
        self.spent_until = spent_until;
        Some(std::mem::take(&mut self.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_requests_of_strangers_are_written_down_and_the_rest_is_counted() {
        let (mut strangers, begin) = (UnauthenticatedBudget::default(), Duration::from_secs(5000));
        let written = (0..1000).filter_map(|_| strangers.let_in(begin)).count();
        assert_eq!(written, 200);
        let later = begin + STRANGER_INTERVAL;
        assert_eq!((strangers.let_in(later), strangers.let_in(later)), (Some(800), None));
    }
}
