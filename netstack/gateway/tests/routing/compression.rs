//! Response compression.

use std::io::Read as _;

use serde_json::json;

use crate::cluster::key;
use crate::fixture::{Fixture, TestResponse};
use crate::ingresses::{annotated, ingress};

const HTML: &str = "reply-content-type=text/html;~charset=utf-8";

fn request_compression(rig: &mut Fixture, kind: &str, name: &str, value: &str) {
    rig.objects.all.get_mut(&key(kind, name)).unwrap()["metadata"]["annotations"] =
        json!({"gateway.podium.dev/compression": value});
    rig.settle();
}

/// Has `body` echoed, checks that it arrives whole, and returns the response's encoding.
async fn echo(rig: &Fixture, request: &str, body: &str) -> (String, TestResponse) {
    let mut connection = rig.connect("http://a.org/", false).await.unwrap();
    let response = connection.ask(&format!("POST {request}"), body).await.unwrap();
    let encoding =
        response.headers.get("content-encoding").map_or("", |value| value.to_str().unwrap());
    let mut text = String::new();
    match encoding {
        "gzip" => {
            flate2::read::GzDecoder::new(&*response.body).read_to_string(&mut text).unwrap();
        }
        "zstd" => text = String::from_utf8(zstd::decode_all(&*response.body).unwrap()).unwrap(),
        _ => text.clone_from(&response.text),
    }
    assert!(text.ends_with(body), "{request}");
    assert!(!["gzip", "zstd"].contains(&encoding) || response.body.len() < body.len() / 2);
    (encoding.to_owned(), response)
}

#[tokio::test]
async fn only_suitable_responses_are_compressed_in_an_accepted_encoding() {
    let rig = &mut Fixture::with_gateway().await;
    rig.rules("{=> v1}");
    request_compression(rig, "Gateway", "gate", "true");
    let body = "0123456789".repeat(100_000);
    for (headers, expected) in [
        (format!("accept-encoding=gzip,~br,~zstd {HTML}"), "zstd"),
        (format!("accept-encoding=GZIP {HTML}"), "gzip"),
        (format!("accept-encoding=zstd;q=0.5,gzip {HTML}"), "gzip"),
        (format!("accept-encoding=gzip;q=0,br {HTML}"), ""),
        (HTML.to_owned(), ""),
        ("accept-encoding=gzip reply-content-type=application/ld+json".to_owned(), "gzip"),
        ("accept-encoding=gzip reply-content-type=text/event-stream".to_owned(), ""),
        ("accept-encoding=gzip reply-content-type=application/json reply-transfer-encoding=chunked".to_owned(), ""),
        (format!("accept-encoding=gzip {HTML} reply-transfer-encoding=chunked"), "gzip"),
        ("accept-encoding=gzip reply-content-type=image/png".to_owned(), ""),
        (format!("accept-encoding=gzip {HTML} reply-cache-control=no-transform"), ""),
        (format!("accept-encoding=gzip {HTML} reply-x-accel-buffering=no"), ""),
        (format!("accept-encoding=gzip {HTML} reply-content-encoding=br"), "br"),
    ] {
        assert_eq!(echo(rig, &format!("http://a.org/ {headers}"), &body).await.0, expected, "{headers}");
        assert_eq!(rig.seen["v1"].borrow().connections, 1, "{headers}");
    }
    let request = format!(
        "http://a.org/ accept-encoding=gzip {HTML} reply-etag=\"1\" reply-accept-ranges=bytes"
    );
    let headers = echo(rig, &request, &body).await.1.headers;
    assert!(
        headers["etag"] == "W/\"1\""
            && headers["vary"] == "Accept-Encoding"
            && !headers.contains_key("accept-ranges"),
        "{headers:?}"
    );
    assert_eq!(echo(rig, &request, "short").await.0, "");
}

#[tokio::test]
async fn compression_is_off_unless_the_nearest_annotation_asks_for_it() {
    let rig = &mut Fixture::with_gateway().await;
    rig.rules("{=> v1}");
    let (request, body) = (format!("http://a.org/ accept-encoding=gzip {HTML}"), "a".repeat(4000));
    assert_eq!(echo(rig, &request, &body).await.0, "");
    for (kind, name, value, expected) in [
        ("GatewayClass", "podium", "true", "gzip"),
        ("HTTPRoute", "route", "false", ""),
        ("Gateway", "gate", "false", ""),
        ("HTTPRoute", "route", "True", "gzip"),
    ] {
        request_compression(rig, kind, name, value);
        assert_eq!(echo(rig, &request, &body).await.0, expected, "{kind} {value}");
    }
    rig.delete("HTTPRoute", "route");
    rig.apply(
        "Ingress",
        "web",
        &annotated(&ingress("a.org", "v1", ""), "gateway.podium.dev/compression: 'true'"),
    );
    assert_eq!(echo(rig, &request, &body).await.0, "gzip");
}
