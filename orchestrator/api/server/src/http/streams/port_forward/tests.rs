use futures::future::BoxFuture;
use serde_json::json;
use tokio::io::{AsyncWriteExt as _, duplex, split};

use crate::http::streams::spdy::client::{Encoder, read_streams, send};

use super::*;
use crate::streams::Connection;

/// A fake pod that sends its port number and echoes input. Port 81 is closed.
struct EchoPod;

impl PodStreams for EchoPod {
    fn connect<'a>(&'a self, _: &'a Value, port: u16) -> BoxFuture<'a, Result<Connection, Status>> {
        Box::pin(async move {
            if port == 81 {
                return Err(Status::bad_request("connection refused"));
            }
            let (ours, theirs) = duplex(64);
            tokio::spawn(async move {
                let (mut hears, mut says) = split(theirs);
                says.write_all(format!("{port} ").as_bytes()).await.expect("said");
                tokio::io::copy(&mut hears, &mut says).await.expect("repeated");
                says.shutdown().await.expect("ended");
            });
            let (reader, writer) = split(ours);
            Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) })
        })
    }
}

#[tokio::test]
async fn spdy_port_forward_relays_data_and_reports_errors_like_the_kubelet() {
    let (mut client, server) = duplex(1024);
    let pod = json!({"metadata": {"name": "p", "uid": "u"}});
    let served =
        tokio::spawn(spdy_streams::serve(server, Target { streams: Arc::new(EchoPod), pod }));
    let mut encoder = Encoder::default();
    // Like kubectl, open the error stream first and half-close it immediately.
    for (stream, port, request) in [(1, "80", "0"), (5, "81", "1"), (9, "82", "2")] {
        let mut open = |stream, kind| {
            let headers = [("streamtype", kind), ("port", port), ("requestid", request)];
            encoder.open(stream, &headers)
        };
        let frames = [open(stream, "error"), send(stream, b"", true), open(stream + 2, "data")];
        client.write_all(&frames.concat()).await.expect("sent");
    }
    client.write_all(&send(3, b"hello", true)).await.expect("sent");
    let heard = read_streams(&mut client, &[1, 3, 5, 7]).await;
    assert_eq!((heard[&1].as_str(), heard[&3].as_str()), ("", "80 hello"));
    let refused = "error forwarding port 81 to pod p, uid u: connection refused";
    assert_eq!((heard[&5].as_str(), heard[&7].as_str()), (refused, ""));
    // The third connection is still open when the client disconnects.
    drop(client);
    served.await.expect("it ends with the client");
}

#[test]
fn ports_parse_repeated_or_comma_separated() {
    let read = |given: &[&str]| ports(given.iter().copied()).map_err(|status| status.message);
    assert_eq!(read(&["80", "81,82"]), Ok(vec![80, 81, 82]));
    assert_eq!(read(&[]), Err("query parameter \"ports\" is required".to_owned()));
    for bad in ["", "0", "http", "65536", "80,"] {
        assert!(read(&[bad]).is_err_and(|message| message.contains("is not a port")), "{bad}");
    }
    assert!(read(&["80"; 129]).is_err_and(|message| message.contains("at most 128")));
}
