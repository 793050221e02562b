//! What those who work on a request have to say to its audit events.
//!
//! Notes go with the request's future, as a span of `tracing` does: nobody between the server and a stage of admission hands them on,
//! and where no request is written down (in controllers, in the simulator) a note is not even made. No decision reads one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};

use serde_json::Value;

use super::objects::ObjectRedaction;
use crate::authorization::Decision;
use crate::status::Status;

/// Webhooks say what they like. Policies of Kubernetes cut a value at the same length.
const VALUE_BYTES: usize = 10 * 1024;
/// Of all annotations of a request.
const ANNOTATIONS_BYTES: usize = 64 * 1024;
/// A refusal may quote what it was sent.
const MESSAGE_BYTES: usize = 2 * 1024;

thread_local! {
    /// Of the request that this thread works on now.
    static CURRENT: RefCell<Option<Arc<Mutex<AuditAnnotations>>>> = const { RefCell::new(None) };
}

/// Of one request.
#[derive(Default)]
pub(crate) struct AuditAnnotations {
    /// How its body is kept, if it is.
    pub(super) objects: Option<ObjectRedaction>,
    pub(super) body: Option<Value>,
    /// Of a new object, which its path does not have.
    pub(super) name: Option<String>,
    pub(super) annotations: BTreeMap<String, String>,
    /// Whether there was more than an event takes.
    pub(super) is_truncated: bool,
    pub(super) is_allowed: bool,
    /// Why the authorizer has said no, the last time that it did.
    pub(super) denial: Option<String>,
    /// Reason and message.
    pub(super) refusal: Option<(&'static str, String)>,
    /// Whom its sender was taken for.
    pub(crate) impersonated: Option<Value>,
}

/// Adds to the notes of the request that is worked on, and says whether it is written down.
pub(crate) fn note(add: impl FnOnce(&mut AuditAnnotations)) -> bool {
    let current = CURRENT.with_borrow(Clone::clone);
    current.map(|notes| add(&mut notes.lock().unwrap_or_else(PoisonError::into_inner))).is_some()
}

/// Does the work on a request, with these for its notes.
pub(super) async fn gather<Work: Future>(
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
    /// A decision that is made again says its word again, and the last one counts.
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

    /// What the authorizer has said.
    pub(crate) fn decided(&mut self, decision: &Decision) {
        match decision {
            Decision::Allow => self.is_allowed = true,
            Decision::Deny(reason) => self.denial = Some(reason.clone()),
        }
    }

    /// What the client is told in the place of an answer.
    pub(crate) fn refused(&mut self, status: &Status) {
        self.refusal = Some((status.reason, cut(&status.message, MESSAGE_BYTES).to_owned()));
    }

    /// The request has a body. It is only read if something of it is wanted; `is_new`: it has a name that the path has not.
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
            self.body = objects.keep(body);
            self.is_truncated |= self.body.is_none();
        }
    }
}

/// At most so many bytes of a text.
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
    fn requests_on_one_thread_keep_their_notes_apart() {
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
        assert_eq!(block_on(join(gather(&first, waiting), gather(&second, telling))), (true, true));
        assert!(!note(|_| panic!("there is no request")));
        for (notes, who) in [(first, "first"), (second, "second")] {
            assert_eq!(notes.lock().expect("not poisoned").annotations["who"], who);
        }
    }

    #[test]
    fn annotations_have_an_end() {
        let mut notes = AuditAnnotations::default();
        for number in 0..100 {
            notes.annotate(&number.to_string(), &"ä".repeat(VALUE_BYTES));
        }
        assert_eq!((notes.annotations.len(), notes.is_truncated), (6, true));
    }
}
