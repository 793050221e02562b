//! What the API asks the operator.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

/// It listens, and so is ready, from when it has a certificate.
pub async fn serve(mut certificate: watch::Receiver<Option<TlsAcceptor>>) -> anyhow::Result<()> {
    drop(certificate.wait_for(Option::is_some).await?);
    let listener = TcpListener::bind("0.0.0.0:8443").await?;
    loop {
        let (stream, _) = listener.accept().await?;
        let Some(acceptor) = certificate.borrow().clone() else { continue };
        tokio::spawn(async move {
            let stream = TokioIo::new(acceptor.accept(stream).await?);
            anyhow::Ok(http1::Builder::new().serve_connection(stream, service_fn(answer)).await?)
        });
    }
}

async fn answer(request: Request<Incoming>) -> anyhow::Result<Response<Full<Bytes>>> {
    let path = request.uri().path().to_owned();
    let review: Value = serde_json::from_slice(&request.collect().await?.to_bytes())?;
    let asked = &review["request"];
    let mut response = match path.as_str() {
        "/convert" => convert(asked),
        "/complete" => complete(),
        _ => judge(&asked["object"]),
    };
    response["uid"] = asked["uid"].clone();
    let review =
        json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response});
    let reply = Response::builder().header("content-type", "application/json");
    Ok(reply.body(review.to_string().into())?)
}

fn convert(asked: &Value) -> Value {
    let convert = |kettle: &Value| {
        let (mut kettle, spec) = (kettle.clone(), &kettle["spec"]);
        kettle["apiVersion"] = asked["desiredAPIVersion"].clone();
        kettle["spec"] = match (spec["litres"].as_i64(), spec["millilitres"].as_i64()) {
            (Some(litres), _) => json!({"millilitres": litres * 1000}),
            (None, millilitres) => json!({"litres": millilitres.map(|it| it / 1000)}),
        };
        kettle
    };
    let objects: Vec<Value> =
        asked["objects"].as_array().into_iter().flatten().map(convert).collect();
    json!({"result": {"status": "Success"}, "convertedObjects": objects})
}

fn complete() -> Value {
    let patch = json!([{"op": "add", "path": "/metadata/labels", "value": {"seen": "yes"}}]);
    json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch.to_string())})
}

fn judge(kettle: &Value) -> Value {
    match kettle["spec"]["litres"].as_i64() {
        Some(1..) => json!({"allowed": true}),
        _ => json!({"allowed": false, "status": {"message": "an empty kettle burns"}}),
    }
}
