//! Task-local audit context, in which request handlers record details for the request's audit events.
//!
//! The context follows the request's future like a `tracing` span, so it need not be passed down to admission plugins.
//! Unaudited requests (controllers, the simulator) record nothing. No decision depends on the context.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use podium_std_ext::MutexExt as _;
use serde_json::Value;

use super::objects::ObjectRedaction;
use crate::authorization::Decision;
use crate::status::Status;

/// Size limit of an annotation value, which webhooks control. Kubernetes' policies truncate at the same length.
const VALUE_BYTES: usize = 10 * 1024;
/// Total size limit of a request's annotations.
const ANNOTATIONS_BYTES: usize = 64 * 1024;
/// Size limit of an error message, which may quote the request.
const MESSAGE_BYTES: usize = 2 * 1024;

thread_local! {
    /// Audit context of the request that this thread is polling.
    static CURRENT: RefCell<Option<Arc<Mutex<AuditAnnotations>>>> = const { RefCell::new(None) };
}

/// Audit details of one request.
#[derive(Default)]
pub(crate) struct AuditAnnotations {
    /// Options for recording the body. `None` if it is not recorded.
    pub(super) objects: Option<ObjectRedaction>,
    pub(super) body: Option<Value>,
    /// Name of a created object, which is not in the request path.
    pub(super) name: Option<String>,
    pub(super) annotations: BTreeMap<String, String>,
    /// Whether data was omitted because of size limits.
    pub(super) is_truncated: bool,
    pub(super) is_allowed: bool,
    /// Reason for the most recent authorization denial.
    pub(super) denial: Option<String>,
    /// The reason and message of the error returned to the client.
    pub(super) refusal: Option<(&'static str, String)>,
    /// The impersonated user.
    pub(crate) impersonated: Option<Value>,
}

/// Updates the current request's audit context. Returns false if the request is not audited.
pub(crate) fn note(add: impl FnOnce(&mut AuditAnnotations)) -> bool {
    let current = CURRENT.with_borrow(Clone::clone);
    current.map(|notes| add(&mut notes.lock_unpoisoned())).is_some()
}

/// Runs a request's future with `notes` as its audit context.
pub(super) async fn run_with_context<Work: Future>(
    notes: &Arc<Mutex<AuditAnnotations>>,
    mut work: Pin<&mut Work>,
) -> Work::Output {
    poll_fn(move |context| {
        let outer = CURRENT.replace(Some(Arc::clone(notes)));
        let polled = work.as_mut().poll(context);
        CURRENT.set(outer);
        polled
    })
    .await
}

impl AuditAnnotations {
    /// Sets an audit annotation. A retried decision overwrites its earlier value.
    pub(crate) fn annotate(&mut self, key: &str, value: &str) {
        let value = cut(value, VALUE_BYTES);
        let others = self.annotations.iter().filter(|(other, _)| *other != key);
        let taken: usize = others.map(|(key, value)| key.len() + value.len()).sum();
        if taken + key.len() + value.len() > ANNOTATIONS_BYTES {
            self.is_truncated = true;
        } else {
            self.annotations.insert(key.to_owned(), value.to_owned());
        }
    }

    /// Records an authorization decision.
    pub(crate) fn decided(&mut self, decision: &Decision) {
        match decision {
            Decision::Allow => self.is_allowed = true,
            Decision::Deny(reason) => self.denial = Some(reason.clone()),
        }
    }

    /// Records the error returned to the client.
    pub(crate) fn refused(&mut self, status: &Status) {
        self.refusal = Some((status.reason, cut(&status.message, MESSAGE_BYTES).to_owned()));
    }

    /// Records the request body, decoding it only if needed. `is_new` means that the object's name is in the body and
    /// not in the path.
    pub(crate) fn received(&mut self, is_new: bool, read: impl FnOnce() -> Option<Value>) {
        if !is_new && self.objects.is_none() {
            return;
        }
        let Some(body) = read() else { return };
        if is_new {
            let name = body["metadata"]["name"].as_str().filter(|name| !name.is_empty());
            self.name = name.map(|name| cut(name, MESSAGE_BYTES).to_owned());
        }
        if let Some(objects) = self.objects {
            self.body = objects.redact(body);
            self.is_truncated |= self.body.is_none();
        }
    }
}

/// Truncates `text` to at most `bytes` bytes.
pub(crate) fn cut(text: &str, bytes: usize) -> &str {
    &text[..text.floor_char_boundary(bytes)]
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::executor::block_on;
    use futures::future::join;

    use super::*;

    #[test]
    fn requests_on_one_thread_have_separate_contexts() {
        let [first, second] = [(); 2].map(|()| Arc::<Mutex<AuditAnnotations>>::default());
        let (go, waits) = futures::channel::oneshot::channel();
        let waiting = pin!(async {
            waits.await.expect("told");
            note(|notes| notes.annotate("who", "first"))
        });
        let telling = pin!(async {
            go.send(()).expect("heard");
            note(|notes| notes.annotate("who", "second"))
        });
        assert_eq!(
            block_on(join(run_with_context(&first, waiting), run_with_context(&second, telling))),
            (true, true)
        );
        assert!(!note(|_| panic!("there is no request")));
        for (notes, who) in [(first, "first"), (second, "second")] {
            assert_eq!(notes.lock().expect("not poisoned").annotations["who"], who);
        }
    }

    #[test]
    fn annotations_are_size_limited() {
        let mut notes = AuditAnnotations::default();
        for number in 0..100 {
            notes.annotate(&number.to_string(), &"ä".repeat(VALUE_BYTES));
        }
        assert_eq!((notes.annotations.len(), notes.is_truncated), (6, true));
    }
}
