//! A request in steps: a streaming upload, a streaming response or a protocol upgrade.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use anyhow::ensure;
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response, StatusCode};

use super::HttpResponse;
use super::request_body::RequestBody;
use super::session::{Events, ResponseFuture, Session, is_chunked};

/// A request whose headers have been sent. Dropping it closes the connection without ending the body.
pub struct Exchange {
    session: Session,
    body: RequestBody,
    response: ResponseFuture,
    /// The server has sent `100 Continue`.
    may_continue: Arc<AtomicBool>,
}

impl Session {
    /// Sends the headers of a request. Unless it is a GET or has a `Content-Length`, its body is chunked.
    pub fn begin(mut self, head: Request<()>) -> anyhow::Result<Exchange> {
        let body = RequestBody::default();
        let mut request = head.map(|()| body.clone());
        let may_continue = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&may_continue);
        hyper::ext::on_informational(&mut request, move |response| {
            if response.status() == StatusCode::CONTINUE {
                flag.store(true, Ordering::Relaxed);
            }
        });
        let response = self.enqueue(request)?;
        self.transport.send_pending()?;
        Ok(Exchange { session: self, body, response, may_continue })
    }
}

impl Exchange {
    /// Waits until the server asks for the body of a request with `Expect: 100-continue`. If it responds without the
    /// body, that response is the inner error.
    pub fn wait_for_continue(mut self) -> anyhow::Result<Result<Self, HttpResponse>> {
        let response = self.session.transport.block_on(|context| {
            match self.response.as_mut().poll(context) {
                Poll::Pending if self.may_continue.load(Ordering::Relaxed) => Poll::Ready(Ok(None)),
                response => response.map_ok(Some),
            }
        })?;
        match response {
            Some(response) => self.session.read_body(response).map(Err),
            None => Ok(Ok(self)),
        }
    }

    /// Sends the next part of the body, and returns when the socket has taken it.
    pub fn write(&mut self, chunk: Vec<u8>) -> anyhow::Result<()> {
        if chunk.is_empty() {
            return Ok(());
        }
        self.body.push(Bytes::from(chunk));
        self.session.transport.send_pending()?;
        ensure!(!self.body.has_chunk(), "the request has ended before its body");
        Ok(())
    }

    /// After a failed [`write`](Self::write), returns the error response that has arrived, if any. A server may reject
    /// a body and close the connection before it has read all of it (RFC 9112, 9.5).
    pub fn take_rejection(mut self) -> Option<HttpResponse> {
        self.session.transport.stop_sending().ok()?;
        let head = self.session.transport.block_on(|context| self.response.as_mut().poll(context));
        let head = head.ok().filter(|head| !head.status().is_success())?;
        self.session.read_body(head).ok()
    }

    /// Ends the body, and reads the response.
    pub fn finish(mut self) -> anyhow::Result<HttpResponse> {
        let response = self.read_head()?;
        self.session.read_body(response)
    }

    /// Reads the headers of a streaming response. A fixed-length or non-200 response is the inner error.
    pub fn events(mut self) -> anyhow::Result<Result<Events, HttpResponse>> {
        let response = self.read_head()?;
        if response.status() == StatusCode::OK && is_chunked(&response) {
            Ok(Ok(self.session.into_events(response)))
        } else {
            self.session.read_body(response).map(Err)
        }
    }

    /// Returns the connection once the server has switched protocols. Any other response is the inner error.
    pub fn upgrade(mut self) -> anyhow::Result<Result<Session, HttpResponse>> {
        let head = self.read_head()?;
        let is_upgraded = head.status() == StatusCode::SWITCHING_PROTOCOLS;
        let response = self.session.read_body(head)?;
        Ok(if is_upgraded { Ok(self.session) } else { Err(response) })
    }

    fn read_head(&mut self) -> anyhow::Result<Response<Incoming>> {
        self.body.finish();
        self.session.transport.block_on(|context| self.response.as_mut().poll(context))
    }
}

impl std::fmt::Debug for Exchange {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Exchange").field("session", &self.session).finish_non_exhaustive()
    }
}
