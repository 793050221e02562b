//! exec and attach over SPDY, for kubectl up to 1.30: a stream for each of the program's, one for the sizes of the terminal (since
//! the third version), and one for how it ended.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use crate::http::streams::multiplex::{Input, Output};
use crate::http::streams::spdy::{self, Stream};
use crate::streams::{ExecRequest, ExecSession, TerminalSize};

use super::{ending, size_of};

/// How long a client may take to open its streams.
const PATIENCE: Duration = Duration::from_secs(30);
/// More than a size in JSON takes.
const SIZE_BYTES: usize = 256;

pub(super) const PROTOCOLS: [&str; 4] =
    ["v4.channel.k8s.io", "v3.channel.k8s.io", "v2.channel.k8s.io", "channel.k8s.io"];

/// Moves bytes both ways until the program has ended, or the client is gone.
pub(super) async fn carry(
    connection: impl AsyncRead + AsyncWrite,
    session: ExecSession,
    wanted: &ExecRequest,
    protocol: &str,
) {
    let resizes = wanted.tty && matches!(protocol, "v4.channel.k8s.io" | "v3.channel.k8s.io");
    let flags = [wanted.stdin, wanted.stdout, wanted.stderr, resizes];
    let count = 1 + flags.iter().filter(|flag| **flag).count();
    let converse = |opened| async {
        match tokio::time::timeout(PATIENCE, all(opened, count)).await {
            Ok(streams) => converse(streams, session, protocol).await,
            Err(_) => tracing::debug!("a client did not open all streams that it asked for"),
        }
    };
    if let Err(error) = spdy::serve(connection, converse).await {
        tracing::debug!(%error, "a client did not wait for its program's end");
    }
}

/// The client's streams by their type. It opens one after the other, and waits for each.
async fn all(mut opened: mpsc::Receiver<Stream>, count: usize) -> BTreeMap<String, Stream> {
    let mut streams = BTreeMap::new();
    while streams.len() < count
        && let Some(stream) = opened.recv().await
    {
        let kind = stream.headers.get("streamtype").cloned().unwrap_or_default();
        streams.insert(kind, stream);
    }
    streams
}

async fn converse(mut streams: BTreeMap<String, Stream>, session: ExecSession, protocol: &str) {
    let mut take = |kind| streams.remove(kind).map(|it: Stream| (it.input, it.output)).unzip();
    let ExecSession { stdin, stdout, stderr, resize, exit } = session;
    let (input, input_end) = take("stdin");
    let ((_, output), (_, errors)) = (take("stdout"), take("stderr"));
    let (sizes, sizes_end) = take("resize");
    let (_, ended) = take("error");
    let say = async {
        let send = async |output: &Option<Output>, from| {
            if let Some(output) = output {
                output.carry(from).await;
            }
        };
        tokio::join!(send(&output, stdout), send(&errors, stderr));
        if let (Some(ending), Some(ended)) = (ending(exit.await, protocol), &ended) {
            // Who is gone does not ask how it ended.
            let _ = ended.send(ending.as_bytes()).await;
        }
    };
    let hear = async {
        let feed = async {
            if let Some(mut input) = input {
                input.feed(stdin).await;
            }
        };
        tokio::join!(feed, resized(sizes, resize));
        // That the client is gone is noticed by the connection.
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = say => {}
        () = hear => {}
    }
    for output in [output, errors, input_end, sizes_end, ended].into_iter().flatten() {
        output.finish().await;
    }
}

/// Passes on sizes, each a line of JSON.
async fn resized(sizes: Option<Input>, resize: Option<mpsc::UnboundedSender<TerminalSize>>) {
    let (Some(mut sizes), Some(resize)) = (sizes, resize) else { return };
    let mut line = Vec::new();
    while let Ok(Some(part)) = sizes.next().await {
        for byte in part {
            match byte {
                b'\n' => {
                    if let Some(size) = size_of(&line) {
                        // Without a receiver the program has ended.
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
    use crate::http::streams::spdy::client::{Encoder, hear, send};
    use crate::streams::ExecExit;

    #[tokio::test]
    async fn a_program_has_its_streams_and_the_client_hears_how_it_ended() {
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
        let wanted = ExecRequest { stdin: true, stdout: true, tty: true, ..ExecRequest::default() };
        let served =
            tokio::spawn(async move { carry(server, session, &wanted, PROTOCOLS[0]).await });
        let mut encoder = Encoder::default();
        for (stream, kind) in [(1, "error"), (3, "stdin"), (5, "stdout"), (7, "resize")] {
            let open = encoder.open(stream, &[("streamtype", kind)]);
            client.write_all(&open).await.expect("sent");
        }
        let size = b"{\"Width\":80,\"Height\":24}\n";
        let said =
            [send(7, &size[..9], false), send(7, &size[9..], false), send(3, b"hello", true)];
        client.write_all(&said.concat()).await.expect("sent");
        let heard = hear(&mut client, &[1, 3, 5, 7]).await;
        assert_eq!(heard[&5], "80: hello");
        assert!(heard[&1].contains("exit status 7"), "{}", heard[&1]);
        drop(client);
        served.await.expect("it ends in order");
    }
    #[tokio::test]
    async fn a_client_of_the_first_version_knows_no_sizes_and_hears_a_text() {
        let exit = Box::pin(std::future::ready(ExecExit::Failed("not today".to_owned())));
        let session = ExecSession { stdin: None, stdout: None, stderr: None, resize: None, exit };
        let (mut client, server) = duplex(1024);
        let wanted = ExecRequest { stdout: true, tty: true, ..ExecRequest::default() };
        let served =
            tokio::spawn(async move { carry(server, session, &wanted, "channel.k8s.io").await });
        let mut encoder = Encoder::default();
        for (stream, kind) in [(1, "error"), (3, "stdout")] {
            let open = encoder.open(stream, &[("streamtype", kind)]);
            client.write_all(&open).await.expect("sent");
        }
        assert_eq!(hear(&mut client, &[1, 3]).await[&1], "not today");
        drop(client);
        served.await.expect("it ends in order");
    }
}
