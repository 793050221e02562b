//! Exec and attach over SPDY, for kubectl up to 1.30. Uses one stream each for stdio, terminal resizes (since v3) and
//! the exit status.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use crate::http::streams::multiplex::{Input, Output};
use crate::http::streams::spdy::{self, Stream};
use crate::streams::{ExecRequest, ExecSession, TerminalSize};

use super::{format_exit, parse_size};

/// Timeout for the client to open its streams.
const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Size limit for a JSON resize message.
const SIZE_BYTES: usize = 256;

pub(super) const PROTOCOLS: [&str; 4] =
    ["v4.channel.k8s.io", "v3.channel.k8s.io", "v2.channel.k8s.io", "channel.k8s.io"];

/// Copies data in both directions until the process exits or the client disconnects.
pub(super) async fn relay(
    connection: impl AsyncRead + AsyncWrite,
    session: ExecSession,
    options: &ExecRequest,
    protocol: &str,
) {
    let has_resize_stream =
        options.tty && matches!(protocol, "v4.channel.k8s.io" | "v3.channel.k8s.io");
    let flags = [options.stdin, options.stdout, options.stderr, has_resize_stream];
    // The client always opens the error stream, and one more for each flag.
    let stream_count = 1 + flags.iter().filter(|flag| **flag).count();
    let handle_streams = |opened| async {
        match tokio::time::timeout(STREAM_CREATION_TIMEOUT, collect_streams(opened, stream_count))
            .await
        {
            Ok(streams) => run_session(streams, session, protocol).await,
            Err(_) => tracing::debug!(
                "the exec or attach client did not open all the streams that it requested"
            ),
        }
    };
    if let Err(error) = spdy::serve(connection, handle_streams).await {
        tracing::debug!(%error, "client disconnected before its process exited");
    }
}

/// Collects the client's streams by type. The client opens them sequentially and waits for each reply.
async fn collect_streams(
    mut opened: mpsc::Receiver<Stream>,
    count: usize,
) -> BTreeMap<String, Stream> {
    let mut streams = BTreeMap::new();
    while streams.len() < count
        && let Some(stream) = opened.recv().await
    {
        let kind = stream.headers.get("streamtype").cloned().unwrap_or_default();
        streams.insert(kind, stream);
    }
    streams
}

/// Connects the client's streams to the process. Sends the exit status after all output, and then closes the streams.
async fn run_session(mut streams: BTreeMap<String, Stream>, session: ExecSession, protocol: &str) {
    let mut take =
        |kind| streams.remove(kind).map(|stream: Stream| (stream.input, stream.output)).unzip();
    let ExecSession { stdin, stdout, stderr, resize, exit } = session;
    let (input, stdin_reply) = take("stdin");
    let (_, output) = take("stdout");
    let (_, errors) = take("stderr");
    let (sizes, resize_reply) = take("resize");
    let (_, status_stream) = take("error");
    let send_output = async {
        let send = async |output: &Option<Output>, reader| {
            if let Some(output) = output {
                output.copy_from(reader).await;
            }
        };
        tokio::join!(send(&output, stdout), send(&errors, stderr));
        if let (Some(status), Some(status_stream)) =
            (format_exit(exit.await, protocol), &status_stream)
        {
            // Sending fails only if the client has disconnected.
            let _ = status_stream.send(status.as_bytes()).await;
        }
    };
    let receive_input = async {
        let feed = async {
            if let Some(mut input) = input {
                input.feed(stdin).await;
            }
        };
        tokio::join!(feed, forward_resizes(sizes, resize));
        // The connection task detects a client disconnect.
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = send_output => {}
        () = receive_input => {}
    }
    for output in [output, errors, stdin_reply, resize_reply, status_stream].into_iter().flatten() {
        output.finish().await;
    }
}

/// Forwards terminal resizes, one JSON line each.
async fn forward_resizes(
    sizes: Option<Input>,
    resize: Option<mpsc::UnboundedSender<TerminalSize>>,
) {
    let (Some(mut sizes), Some(resize)) = (sizes, resize) else { return };
    let mut line = Vec::new();
    while let Ok(Some(part)) = sizes.next().await {
        for byte in part {
            match byte {
                b'\n' => {
                    if let Some(size) = parse_size(&line) {
                        // Sending fails only if the process has exited.
                        let _ = resize.send(size);
                    }
                    line.clear();
                }
                byte if line.len() < SIZE_BYTES => line.push(byte),
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;
    use crate::http::streams::spdy::client::{Encoder, read_streams, send};
    use crate::streams::ExecExit;

    #[tokio::test]
    async fn exec_relays_stdio_and_reports_the_exit_status() {
        let (stdin, mut hears) = duplex(64);
        let (mut says, stdout) = duplex(64);
        let (resize, mut sizes) = mpsc::unbounded_channel::<TerminalSize>();
        let program = async move {
            let size = sizes.recv().await.expect("a size");
            let mut heard = String::new();
            hears.read_to_string(&mut heard).await.expect("an end");
            says.write_all(format!("{}: {heard}", size.columns).as_bytes()).await.expect("said");
            drop(says);
            ExecExit::Code(7)
        };
        let program = tokio::spawn(program);
        let session = ExecSession {
            stdin: Some(Box::pin(stdin)),
            stdout: Some(Box::pin(stdout)),
            stderr: None,
            resize: Some(resize),
            exit: Box::pin(async move { program.await.expect("no panic") }),
        };
        let (mut client, server) = duplex(1024);
        let options =
            ExecRequest { stdin: true, stdout: true, tty: true, ..ExecRequest::default() };
        let served =
            tokio::spawn(async move { relay(server, session, &options, PROTOCOLS[0]).await });
        let mut encoder = Encoder::default();
        for (stream, kind) in [(1, "error"), (3, "stdin"), (5, "stdout"), (7, "resize")] {
            let open = encoder.open(stream, &[("streamtype", kind)]);
            client.write_all(&open).await.expect("sent");
        }
        let size = b"{\"Width\":80,\"Height\":24}\n";
        let said =
            [send(7, &size[..9], false), send(7, &size[9..], false), send(3, b"hello", true)];
        client.write_all(&said.concat()).await.expect("sent");
        let heard = read_streams(&mut client, &[1, 3, 5, 7]).await;
        assert_eq!(heard[&5], "80: hello");
        assert!(heard[&1].contains("exit status 7"), "{}", heard[&1]);
        drop(client);
        served.await.expect("it ends in order");
    }
    #[tokio::test]
    async fn v1_client_has_no_resize_stream_and_gets_a_text_error() {
        let exit = Box::pin(std::future::ready(ExecExit::Failed("not today".to_owned())));
        let session = ExecSession { stdin: None, stdout: None, stderr: None, resize: None, exit };
        let (mut client, server) = duplex(1024);
        let options = ExecRequest { stdout: true, tty: true, ..ExecRequest::default() };
        let served =
            tokio::spawn(async move { relay(server, session, &options, "channel.k8s.io").await });
        let mut encoder = Encoder::default();
        for (stream, kind) in [(1, "error"), (3, "stdout")] {
            let open = encoder.open(stream, &[("streamtype", kind)]);
            client.write_all(&open).await.expect("sent");
        }
        assert_eq!(read_streams(&mut client, &[1, 3]).await[&1], "not today");
        drop(client);
        served.await.expect("it ends in order");
    }
}
