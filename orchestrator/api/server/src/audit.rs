//! API audit logging, with the policy and events of `audit.k8s.io/v1`.
//!
//! ```text
//!  a request ──► policy ──► context ── an event at each stage ──► a queue for each sink ──┬─► files on disk
//!                              ▲                                                          ├─► a webhook
//!    authorizer, admission ── notes                                                       └─► the machine's log
//! ```
//!
//! The AuditLog object named `cluster` holds the configuration, which each API server reads from its own copy of the
//! store. If there is no such object, auditing costs one lookup per request.
//!
//! Invariants:
//! - Requests never wait for a sink. Events that a sink cannot accept in time are dropped, counted and reported.
//! - Events never contain a machine config or a token that the API issues or receives.
//! - Events of unauthenticated clients are rate-limited, so they cannot displace others.
//!
//! See `request_info` for request attributes and `http::audit_filter` for response tracking.

pub(crate) mod annotations;
mod context;
mod delivery;
pub mod files;
mod objects;
mod policy;
mod queue;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use podium_std_ext::MutexExt as _;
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

/// Rate limit for auditing unauthenticated requests: one per interval. At this rate the default log files hold several
/// days of events.
const UNAUTHENTICATED_INTERVAL: Duration = Duration::from_secs(1);
/// Burst size for auditing unauthenticated requests. It is large because a client with an expired token still requests
/// every discovery document.
const UNAUTHENTICATED_BURST: u32 = 200;

/// The audit backend of one API server.
pub(crate) struct Auditor {
    environment: Environment,
    /// Runtime for sink tasks, separate from the thread that serves unauthenticated clients.
    runtime: Handle,
    key: String,
    config: DecodeCache<Option<Arc<AuditConfig>>>,
    directory: OnceLock<PathBuf>,
    /// One event queue per type of sink, indexed by [`Sink::queue_index`].
    queues: [Mutex<Queue>; 3],
    /// Number of queues being drained.
    busy: watch::Sender<usize>,
    closed: watch::Sender<bool>,
    unauthenticated_budget: Mutex<UnauthenticatedBudget>,
}

/// A parsed AuditLog.
struct AuditConfig {
    policy: Policy,
    sinks: Vec<Arc<Sink>>,
}

/// Rate limiter for audit events of unauthenticated clients.
#[derive(Default)]
struct UnauthenticatedBudget {
    /// Rate limiter state: the monotonic time at which the full burst is available again.
    spent_until: Duration,
    omitted: u64,
}

impl Auditor {
    pub(crate) fn new(environment: Environment, runtime: Handle) -> Arc<Self> {
        Arc::new(Self {
            environment,
            runtime,
            key: ObjectKey::new(resources::AUDIT_LOGS, "", CLUSTER).storage_key(),
            config: DecodeCache::default(),
            directory: OnceLock::new(),
            queues: Default::default(),
            busy: watch::Sender::new(0),
            closed: watch::Sender::new(false),
            unauthenticated_budget: Mutex::default(),
        })
    }

    /// Sets the directory for audit log files.
    pub(crate) fn set_directory(&self, directory: PathBuf) {
        // Repeated calls pass the same directory.
        let _ = self.directory.set(directory);
    }

    /// Starts auditing a request, if the policy selects it.
    pub(crate) fn begin_request(
        self: &Arc<Self>,
        origin: &Origin<'_>,
        request_info: &RequestInfo,
    ) -> Option<Box<AuditContext>> {
        let config = self.read_config()?;
        let decision = config.policy.evaluate(origin.user, request_info)?;
        // Unauthenticated requests are audited at a limited rate. An admitted one reports how many were omitted before
        // it.
        let omitted = match origin.is_unauthenticated() {
            true => {
                let now = self.environment.clock.now().monotonic;
                self.unauthenticated_budget.lock_unpoisoned().try_admit(now)?
            }
            false => 0,
        };
        let context =
            AuditContext::begin(Arc::clone(self), config, origin, request_info, decision, omitted);
        Some(Box::new(context))
    }

    /// Returns the current configuration, or `None` if auditing is off.
    fn read_config(&self) -> Option<Arc<AuditConfig>> {
        let state = self.environment.store.local();
        let record = state.get(&self.key)?;
        let read = || AuditConfig::read(&record.value).map(Arc::new);
        Option::clone(&self.config.get_or_parse(&self.key, || std::iter::once(record), |_| read()))
    }
}

impl AuditConfig {
    /// Parses a stored AuditLog. Returns `None`, which turns auditing off, if it is malformed.
    fn read(record: &[u8]) -> Option<Self> {
        let object: Value = serde_json::from_slice(record).ok()?;
        let spec = &object["spec"];
        let log_error =
            |error: &ViewError| tracing::error!(%error, "cannot parse the audit policy");
        let policy = from_value(&spec["policy"]).inspect_err(log_error).ok()?;
        let file = spec.get("file").map(|file| {
            let read_number = |field| i64_at(file, &[field]).unwrap_or(1).unsigned_abs();
            let file_bytes = read_number("maxSize").saturating_mul(1024 * 1024);
            Sink::File(files::RetentionLimits { file_bytes, backups: read_number("maxBackups") })
        });
        let webhook = spec.get("webhook").map(|webhook| {
            Sink::Webhook(WebhookTarget::from_client_config(&webhook["clientConfig"]))
        });
        let machine_log = bool_at(spec, &["machineLog"]).then_some(Sink::MachineLog);
        let sinks = [file, webhook, machine_log].into_iter().flatten().map(Arc::new).collect();
        Some(Self { policy, sinks })
    }
}

impl UnauthenticatedBudget {
    /// Returns `None` if the rate limit is exceeded. Otherwise returns the number of events omitted since the last
    /// allowed one.
    fn try_admit(&mut self, now: Duration) -> Option<u64> {
        let spent_until = self.spent_until.max(now).saturating_add(UNAUTHENTICATED_INTERVAL);
        if spent_until
            > now.saturating_add(UNAUTHENTICATED_INTERVAL.saturating_mul(UNAUTHENTICATED_BURST))
        {
            self.omitted = self.omitted.saturating_add(1);
            return None;
        }
        self.spent_until = spent_until;
        Some(std::mem::take(&mut self.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unauthenticated_events_are_rate_limited_and_omissions_counted() {
        let (mut unauthenticated_budget, begin) =
            (UnauthenticatedBudget::default(), Duration::from_secs(5000));
        let written = (0..1000).filter_map(|_| unauthenticated_budget.try_admit(begin)).count();
        assert_eq!(written, 200);
        let later = begin + UNAUTHENTICATED_INTERVAL;
        assert_eq!(
            (unauthenticated_budget.try_admit(later), unauthenticated_budget.try_admit(later)),
            (Some(800), None)
        );
    }
}
