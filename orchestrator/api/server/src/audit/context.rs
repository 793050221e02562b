//! The events of one request.
//!
//! ```text
//!  begin: RequestReceived ── answered: ResponseStarted, if the answer goes on ── dropped: ResponseComplete
//! ```
//!
//! The last one comes when the witness is dropped: so a client that hangs up on its write is written down as well.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use serde_json::{Map, Value, json};

use super::annotations::{self, AuditAnnotations, cut};
use super::objects::{OBJECT_BYTES, ObjectRedaction, is_secret};
use super::policy::{AuditDecision, Level, Stage};
use super::queue::{Sink, line};
use super::{AuditConfig, Auditor};
use crate::authentication::{User, user_info};
use crate::host_traits::{self, IdSource as _, SystemIds};
use crate::request_info::RequestInfo;

/// Of what a client says freely. No name is longer.
const TEXT_BYTES: usize = 256;
/// `kubectl exec` has its whole command there.
const URI_BYTES: usize = 128 * 1024;
/// Of all else, and of an exec that is not carried out: padding would push what others have done out of the log.
const SHORT_URI_BYTES: usize = 1024;
/// What proxies say of a client that has gone before its answer.
const GONE: u16 = 499;

/// From whom a request comes.
pub(crate) struct Origin<'a> {
    /// `None` if what it shows proves nothing.
    pub(crate) user: Option<&'a User>,
    pub(crate) address: Option<IpAddr>,
    /// Path and query.
    pub(crate) uri: &'a str,
    pub(crate) agent: &'a str,
}

/// See the module.
pub(crate) struct AuditContext {
    auditor: Arc<Auditor>,
    /// As it was when the request came: so the request that changes it is written down as it said.
    setup: Arc<AuditConfig>,
    verdict: AuditDecision,
    id: String,
    /// What all its events have. As JSON it takes a fifth of the room.
    event: Bytes,
    notes: Arc<Mutex<AuditAnnotations>>,
    goes_on: bool,
    /// Whether even a refusal could quote a secret.
    is_secret: bool,
    code: Option<u16>,
    /// What has been seen of the answer, while that is wanted and not too much.
    answer: Option<Vec<u8>>,
    answer_object: Option<Value>,
}

impl Origin<'_> {
    pub(super) fn is_stranger(&self) -> bool {
        self.user.is_none_or(User::is_anonymous)
    }

    /// What is known of its request from the start.
    fn event(&self, asked: &RequestInfo, id: &str, now: &str) -> Value {
        let is_exec = asked.object.as_ref().is_some_and(|it| it.subresource == "exec");
        let is_short = self.is_stranger() || !is_exec;
        let uri = cut(self.uri, if is_short { SHORT_URI_BYTES } else { URI_BYTES });
        let mut event = json!({
            "kind": "Event", "apiVersion": "audit.k8s.io/v1", "auditID": id,
            "requestURI": uri, "verb": cut(&asked.verb, TEXT_BYTES),
            "user": self.user.map_or_else(|| json!({}), user_info),
            "sourceIPs": self.address.as_slice(), "userAgent": cut(self.agent, TEXT_BYTES),
            "requestReceivedTimestamp": now,
        });
        if let Some(object) = &asked.object {
            let mut reference = json!(object);
            for text in reference.as_object_mut().into_iter().flat_map(Map::values_mut) {
                *text = cut(text.as_str().unwrap_or_default(), TEXT_BYTES).into();
            }
            event["objectRef"] = reference;
        }
        event
    }
}

impl AuditContext {
    /// `left_out`: how many requests of strangers were not written down before this one.
    pub(super) fn begin(
        (auditor, setup): (Arc<Auditor>, Arc<AuditConfig>),
        origin: &Origin<'_>,
        asked: &RequestInfo,
        verdict: AuditDecision,
        left_out: u64,
    ) -> Self {
        let object = asked.object.as_ref();
        let goes_on = asked.goes_on();
        let has_objects = verdict.level >= Level::Request && !goes_on && !origin.is_stranger();
        let objects =
            object.filter(|_| has_objects).and_then(|it| ObjectRedaction::of(it, &verdict));
        let mut notes = AuditAnnotations { objects, ..AuditAnnotations::default() };
        if left_out > 0 {
            notes.annotate("podium.dev/strangers-left-out", &left_out.to_string());
        }
        let id = host_traits::uid(SystemIds.random());
        let witness = Self {
            event: line(&origin.event(asked, &id, &auditor.environment.clock.now().micro_time())),
            id,
            answer: objects.filter(|_| verdict.level == Level::RequestResponse).map(|_| Vec::new()),
            notes: Arc::new(Mutex::new(notes)),
            is_secret: object.is_some_and(is_secret),
            code: None,
            answer_object: None,
            auditor,
            setup,
            verdict,
            goes_on,
        };
        witness.tell(Stage::RequestReceived);
        witness
    }

    /// What its events have in common with no others.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Does the work on the request, and hears what is noted meanwhile.
    pub(crate) async fn follow<Work: Future>(&self, work: Pin<&mut Work>) -> Work::Output {
        annotations::gather(&self.notes, work).await
    }

    /// The answer begins. Says whether the rest of it matters.
    pub(crate) fn answered(&mut self, code: u16) -> bool {
        self.code = Some(code);
        if self.goes_on {
            self.tell(Stage::ResponseStarted);
        }
        self.goes_on || self.answer.is_some()
    }

    /// A piece of the answer goes to the client.
    pub(crate) fn see(&mut self, piece: &[u8]) {
        match &mut self.answer {
            Some(seen) if seen.len() + piece.len() <= OBJECT_BYTES => seen.extend_from_slice(piece),
            Some(_) => self.miss_answer(),
            None => {}
        }
    }

    /// The answer is too large for an event.
    pub(crate) fn miss_answer(&mut self) {
        if self.answer.take().is_some() {
            self.notes().is_truncated = true;
        }
    }

    /// No more of the answer will be seen; `read` makes an object of what was.
    pub(crate) fn read_answer(&mut self, read: impl FnOnce(&Bytes) -> Option<Value>) {
        let objects = self.notes().objects;
        let object = self.answer.take().and_then(|seen| read(&seen.into()));
        self.answer_object = object.zip(objects).and_then(|(object, how)| how.keep(object));
    }

    fn notes(&self) -> MutexGuard<'_, AuditAnnotations> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn tell(&self, stage: Stage) {
        if self.verdict.omitted.contains(&stage) {
            return;
        }
        let mut event: Value = serde_json::from_slice(&self.event).unwrap_or_default();
        let notes = self.notes();
        event["stage"] = json!(stage);
        if self.code.is_none_or(|code| code >= 400) {
            let uri =
                cut(event["requestURI"].as_str().unwrap_or_default(), SHORT_URI_BYTES).to_owned();
            event["requestURI"] = uri.into();
        }
        event["stageTimestamp"] = self.auditor.environment.clock.now().micro_time().into();
        if stage != Stage::RequestReceived {
            self.add_outcome(&mut event, &notes);
        }
        for (key, value) in &notes.annotations {
            // What the server itself says, no webhook replaces.
            let said = &mut event["annotations"][key];
            if said.is_null() {
                *said = json!(value);
            }
        }
        // Others keep copies of the machine's log, and more people may read it.
        let (brief, whole): (Vec<_>, Vec<_>) =
            self.setup.sinks.iter().partition(|sink| ***sink == Sink::MachineLog);
        event["level"] = json!(Level::Metadata);
        self.auditor.send(&brief, &event);
        event["level"] = json!(self.verdict.level);
        for (field, object) in
            [("requestObject", &notes.body), ("responseObject", &self.answer_object)]
        {
            if let Some(object) = object {
                event[field] = object.clone();
            }
        }
        self.auditor.send(&whole, &event);
    }

    fn add_outcome(&self, event: &mut Value, notes: &AuditAnnotations) {
        let code = self.code.unwrap_or(GONE);
        let mut status = json!({"metadata": {}, "code": code});
        if code >= 400 {
            status["status"] = json!("Failure");
        }
        if self.code.is_none() {
            status["message"] =
                json!("the client has gone before its answer; it may have been carried out");
        } else if let Some((reason, message)) = notes.refusal.as_ref().filter(|_| code >= 400) {
            status["reason"] = json!(reason);
            if !self.is_secret {
                status["message"] = json!(message);
            }
        }
        event["responseStatus"] = status;
        if let Some(user) = &notes.impersonated {
            event["impersonatedUser"] = user.clone();
        }
        if let Some(name) = &notes.name {
            event["objectRef"]["name"] = json!(name);
        }
        // A request may go on after a no: who may not escalate may still give what they have.
        let denial = notes.denial.as_deref().filter(|_| matches!(code, 401 | 403));
        let decision =
            denial.map(|why| ("forbid", why)).or(notes.is_allowed.then_some(("allow", "")));
        if let Some((decision, reason)) = decision {
            event["annotations"]["authorization.k8s.io/decision"] = json!(decision);
            event["annotations"]["authorization.k8s.io/reason"] = json!(reason);
        }
        if notes.is_truncated {
            event["annotations"]["audit.k8s.io/truncated"] = json!("true");
        }
    }
}

impl Drop for AuditContext {
    fn drop(&mut self) {
        self.tell(Stage::ResponseComplete);
    }
}
