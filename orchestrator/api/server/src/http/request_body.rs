//! Reads HTTP request bodies. A body is read only after the request is authorized, must arrive within a timeout, and
//! counts against the client's memory budget.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Incoming};
use podium_types::schema::decoded_size;
use tokio::time::timeout;

use crate::audit::annotations::note;
use crate::authentication::User;
use crate::pipeline::Target;
use crate::status::Status;

use super::connection::clients::MemoryPermit;
use super::connection::limits::{
    BODY_BYTES, BODY_WEIGHT, DRAIN_BYTES, UNAUTHENTICATED_DRAIN_BYTES,
};
use super::content::body;
use super::{RequestContext, Server};

impl Server {
    /// Reads the entire body of an authorized request.
    ///
    /// The pipeline authorizes again. This early check avoids receiving megabytes for a request that will be denied.
    pub(super) async fn receive(
        &self,
        context: &RequestContext<'_>,
        verb: &str,
        target: &Target<'_>,
        mut incoming: Incoming,
    ) -> Result<Bytes, Status> {
        let allowed = self.pipeline.authorize_target(context.user, verb, target).await;
        let received = match allowed {
            Ok(()) => timeout(self.clients.limits.body, read(&mut incoming, context.memory)).await,
            Err(status) => Ok(Err(status)),
        };
        let timed_out = || Err(Status::timeout("timed out reading the request body"));
        let received = received.unwrap_or_else(|_| timed_out()).and_then(|body| {
            // Also reserve memory for the stored object that the request may load.
            context.memory.require(self.stored_object_cost(target, &body))?;
            Ok(body)
        });
        match &received {
            Ok(bytes) => {
                let is_new = verb == "create" && target.name.is_empty();
                let read = || body::any(context, target.kind(), bytes);
                note(|notes| notes.received(is_new, read));
            }
            Err(_) => discard(incoming, context.user, self.clients.limits.refused_body).await,
        }
        received
    }

    /// Estimates the memory that a request needs for the stored object, in addition to its body. Even a tiny patch
    /// decodes the entire object and holds it during webhook calls.
    fn stored_object_cost(&self, target: &Target<'_>, body: &[u8]) -> usize {
        /// Size from which a stored object is charged separately. The base reservation of a request covers smaller
        /// objects.
        const LARGE_BYTES: usize = 16 * 1024;
        if target.name.is_empty() {
            return 0;
        }
        let view = self.pipeline.store().local();
        let estimate = |json: &[u8]| decoded_size::of_json(json) + json.len() * BODY_WEIGHT;
        let stored = view.get(&target.key()).filter(|record| record.value.len() > LARGE_BYTES);
        stored.map_or(0, |record| {
            estimate(&record.value).min(decoded_size::BYTES_MAX).saturating_sub(estimate(body))
        })
    }
}

/// Reads a whole body within the size limits, and charges it and its decoded form to the client's memory budget.
pub(super) async fn read(incoming: &mut Incoming, memory: &MemoryPermit) -> Result<Bytes, Status> {
    let declared_bytes = usize::try_from(incoming.size_hint().lower()).unwrap_or(usize::MAX);
    if declared_bytes > BODY_BYTES {
        return Err(Status::too_large(BODY_BYTES));
    }
    let mut body = BytesMut::new();
    while let Some(frame) = incoming.frame().await {
        let frame = frame.map_err(|error| {
            Status::bad_request(format!("error reading the body of the request: {error}"))
        })?;
        let Ok(data) = frame.into_data() else { continue };
        if body.len() + data.len() > BODY_BYTES {
            return Err(Status::too_large(BODY_BYTES));
        }
        // Charge for received bytes, not the declared length, which is free to claim.
        memory.require(data.len() * BODY_WEIGHT)?;
        body.extend_from_slice(&data);
    }
    let decoded_bytes = decoded_size::of_json(&body);
    if decoded_bytes > decoded_size::BYTES_MAX {
        return Err(Status::bad_request("the body of the request has too many parts"));
    }
    memory.require(decoded_bytes)?;
    Ok(body.freeze())
}

/// Drains and discards the rest of a body, with a timeout.
pub(super) async fn discard(
    mut incoming: impl Body<Data = Bytes> + Unpin,
    user: &User,
    time: Duration,
) {
    let max_bytes = if user.is_anonymous() { UNAUTHENTICATED_DRAIN_BYTES } else { DRAIN_BYTES };
    let draining = async {
        let mut read_bytes = 0;
        while read_bytes < max_bytes {
            let Some(Ok(frame)) = incoming.frame().await else { return };
            read_bytes += frame.data_ref().map_or(0, Bytes::len);
        }
    };
    // Respond even if draining timed out.
    let _ = timeout(time, draining).await;
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::stream;
    use http_body_util::StreamBody;
    use hyper::body::Frame;

    use super::*;

    #[tokio::test]
    async fn rejected_unauthenticated_body_is_barely_read() {
        let piece = Bytes::from(vec![b'x'; 16 * 1024]);
        for (user, most_bytes) in
            [(User::anonymous(), UNAUTHENTICATED_DRAIN_BYTES), (User::admin(), DRAIN_BYTES)]
        {
            let sent = AtomicUsize::new(0);
            let endless = stream::repeat_with(|| {
                sent.fetch_add(piece.len(), Ordering::Relaxed);
                Ok::<_, std::io::Error>(Frame::data(piece.clone()))
            });
            discard(StreamBody::new(endless), &user, Duration::MAX).await;
            assert_eq!(sent.into_inner(), most_bytes, "{}", user.name);
        }
    }
}
