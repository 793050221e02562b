//! Panics in a handler and in a response body.

use std::io;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use http_body_util::BodyExt as _;
use podium_api::streams::LogOptions;
use tokio::sync::Notify;

use crate::client::request;
use crate::{parsed, with_pod};

const LOG: &str = "/api/v1/namespaces/default/pods/p/log";

static HEADERS_RECEIVED: Notify = Notify::const_new();

/// Injects panics: immediately for `tailLines=666`, and while streaming the log for `tailLines=667`.
pub(crate) fn inject(options: &LogOptions) -> Option<BoxStream<'static, io::Result<Bytes>>> {
    assert_ne!(options.tail_lines, Some(666), "injected");
    let faulty = stream::once(HEADERS_RECEIVED.notified()).map(|()| panic!("injected"));
    (options.tail_lines == Some(667))
        .then(|| stream::iter([Ok(Bytes::from("line\n"))]).chain(faulty).boxed())
}

#[tokio::test]
async fn panic_fails_only_its_request() {
    podium_types::panic_containment::enable();
    let server = with_pod().await;
    let (code, _, text) = server.get(&format!("{LOG}?tailLines=666"), &[]).await;
    assert_eq!((code, parsed(&text)["reason"].as_str()), (500, Some("InternalError")));
    assert!(text.contains("panics.rs:") && !text.contains("injected"), "{text}");

    let response = server.admin(request("GET", &format!("{LOG}?tailLines=667"), &[], "")).await;
    HEADERS_RECEIVED.notify_one();
    assert!(response.into_body().collect().await.is_err(), "the body must not look complete");

    assert_eq!(server.get(LOG, &[]).await.0, 200);
    let (_, _, metrics) = server.get("/metrics", &[]).await;
    assert!(metrics.contains("podium_panics_total{component=\"apiserver\"} 2"), "{metrics}");
    assert!(metrics.contains("code=\"500\""), "{metrics}");
}
