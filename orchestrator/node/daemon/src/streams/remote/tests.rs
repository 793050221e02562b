use futures::future::BoxFuture;
use podium_api::machines::MachineStreams;
use podium_api::streams::PodStreams;
use podium_types::OsImage;
use podium_types::kinds::metrics::summary::{StatsDetail, Summary};
use serde_json::json;

use super::super::serve::serve;
use super::*;
use crate::machine_api::image_rejected;

/// A fake node whose only command echoes its input, prints terminal sizes and exits with code 7.
struct Echo;

impl PodStreams for Echo {
    fn logs<'a>(
        &'a self,
        pod: &'a Value,
        options: LogOptions,
    ) -> BoxFuture<'a, Result<BoxStream<'static, std::io::Result<Bytes>>, Status>> {
        Box::pin(async move {
            if options.container == "none" {
                return Err(Status::bad_request("container none is not of the pod"));
            }
            let first = format!("{} {options:?}\n", object::name(pod));
            let long = "x".repeat(3 * CHUNK_BYTES);
            let lines = [Ok(Bytes::from(first)), Ok(Bytes::from(long))];
            let end = stream::once(async move {
                if options.follow {
                    std::future::pending::<()>().await;
                }
                Err(std::io::Error::other("the disk is gone"))
            });
            Ok(stream::iter(lines).chain(end).boxed())
        })
    }

    fn exec<'a>(
        &'a self,
        _: &'a Value,
        request: ExecRequest,
    ) -> BoxFuture<'a, Result<ExecSession, Status>> {
        Box::pin(async move {
            let (stdin, mut input) = duplex(64);
            let (stdout, mut output) = duplex(64);
            let (stderr, mut errors) = duplex(64);
            let (resize, mut sizes) = mpsc::unbounded_channel::<TerminalSize>();
            let (ended, exit) = oneshot::channel();
            tokio::spawn(async move {
                // With a terminal, stderr has no reader.
                let _ = errors.write_all(request.command.join(" ").as_bytes()).await;
                drop(errors);
                if request.tty {
                    let size = sizes.recv().await.expect("a size");
                    let text = format!("{}x{};", size.columns, size.rows);
                    output.write_all(text.as_bytes()).await.expect("written");
                }
                tokio::io::copy(&mut input, &mut output).await.expect("copied");
                let _ = ended.send(ExecExit::Code(7));
            });
            Ok(ExecSession {
                stdin: Some(Box::pin(stdin)),
                stdout: Some(Box::pin(stdout)),
                stderr: (!request.tty).then_some(Box::pin(stderr)),
                resize: request.tty.then_some(resize),
                exit: Box::pin(
                    async move { exit.await.unwrap_or(ExecExit::Failed("gone".to_owned())) },
                ),
            })
        })
    }

    fn attach<'a>(
        &'a self,
        _: &'a Value,
        _: ExecRequest,
    ) -> BoxFuture<'a, Result<ExecSession, Status>> {
        Box::pin(async { Err(Status::service_unavailable("not now")) })
    }

    /// Port 80 echoes its input twice after EOF. Other ports are closed.
    fn connect<'a>(&'a self, _: &'a Value, port: u16) -> BoxFuture<'a, Result<Connection, Status>> {
        Box::pin(async move {
            if port != 80 {
                return Err(Status::bad_request("connection refused"));
            }
            let (ours, theirs) = duplex(64);
            tokio::spawn(async move {
                let (mut hears, mut says) = split(theirs);
                let mut heard = Vec::new();
                hears.read_to_end(&mut heard).await.expect("heard");
                says.write_all(&heard.repeat(2)).await.expect("said");
                says.shutdown().await.expect("ended");
            });
            let (reader, writer) = split(ours);
            Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) })
        })
    }

    /// Port 8080 is open on the pod IP but not on loopback.
    fn connect_to_pod_ip<'a>(
        &'a self,
        pod: &'a Value,
        port: u16,
    ) -> BoxFuture<'a, Result<Connection, Status>> {
        self.connect(pod, if port == 8080 { 80 } else { port })
    }
}

/// The fake node's machine API. It rejects an image after reading only its start.
impl MachineStreams for Echo {
    fn log<'a>(
        &'a self,
        machine: &'a str,
        options: BootLog,
    ) -> BoxFuture<'a, Result<BoxStream<'static, std::io::Result<Bytes>>, Status>> {
        let line = format!("{machine} {options:?}");
        Box::pin(async { Ok(stream::once(async { Ok(Bytes::from(line)) }).boxed()) })
    }

    fn audit<'a>(
        &'a self,
        machine: &'a str,
    ) -> BoxFuture<'a, Result<BoxStream<'static, std::io::Result<Bytes>>, Status>> {
        let lines = ["{}\n".repeat(CHUNK_BYTES), machine.to_owned()];
        Box::pin(async { Ok(stream::iter(lines).map(|line| Ok(Bytes::from(line))).boxed()) })
    }

    fn report<'a>(&'a self, machine: &'a str) -> BoxFuture<'a, Result<Value, Status>> {
        Box::pin(async move { Ok(json!({"hostname": machine, "rest": "x".repeat(CHUNK_BYTES)})) })
    }

    fn order<'a>(
        &'a self,
        _: &'a str,
        order: MachineCommand,
    ) -> BoxFuture<'a, Result<Value, Status>> {
        Box::pin(async move { Ok(json!(format!("{order:?}"))) })
    }

    fn usage<'a>(
        &'a self,
        machine: &'a str,
        _: StatsDetail,
    ) -> BoxFuture<'a, Result<Summary, Status>> {
        let mut summary = Summary::default();
        summary.node.node_name = machine.to_owned();
        summary.pods.resize_with(2000, Default::default);
        Box::pin(async { Ok(summary) })
    }

    fn load_images<'a>(
        &'a self,
        machine: &'a str,
        archive: ImageArchive,
        mut body: ImageBody,
    ) -> BoxFuture<'a, Result<Vec<LoadedImage>, Status>> {
        Box::pin(async move {
            let mut bytes = 0;
            while let Some(piece) = body.next().await {
                bytes += piece.map_err(Status::internal)?.len() as u64;
            }
            assert_eq!(bytes, archive.bytes);
            let name = archive.name.ok_or_else(|| Status::bad_request("it has no name"))?;
            Ok(vec![LoadedImage { name, digest: machine.to_owned(), bytes }])
        })
    }

    fn take_image<'a>(
        &'a self,
        _: &'a str,
        upload: OsImageUpload,
        bytes: u64,
        mut body: ImageBody,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let mut came = 0;
            while let Some(part) = body.next().await {
                came += part.map_err(|_| Status::bad_request("cut short"))?.len() as u64;
                if upload.image.digest == "sha256:bad" && upload.accepted_losses != ["module/a"] {
                    let cause = ("room".to_owned(), "it is too large".to_owned(), String::new());
                    return Err(image_rejected("not this one".to_owned(), vec![cause]));
                }
            }
            assert_eq!(came, bytes);
            Ok(())
        })
    }
}

/// Opens a session with the fake node and returns it with the server task.
fn session() -> (DuplexStream, tokio::task::JoinHandle<Result<(), FrameError>>) {
    let (here, there) = duplex(1024);
    (here, tokio::spawn(async move { serve(there, &Echo, &Echo).await }))
}

fn pod() -> Value {
    json!({"metadata": {"namespace": "default", "name": "p", "uid": "u"}})
}

fn program(tty: bool) -> ExecRequest {
    let command = vec!["a".to_owned(), "b".to_owned()];
    let container = "c".to_owned();
    ExecRequest { container, command, stdin: true, stdout: true, stderr: !tty, tty }
}

async fn all(reader: &mut Option<podium_api::streams::Reader>) -> String {
    let mut text = String::new();
    let reader = reader.as_mut().expect("asked for");
    reader.read_to_string(&mut text).await.expect("read");
    text
}

#[tokio::test]
async fn remote_exec_carries_stdio_and_exit_code() {
    let (here, node) = session();
    let mut session = exec(here, &pod(), program(false)).await.expect("opened");
    let text = "y".repeat(3 * CHUNK_BYTES);
    let mut stdin = session.stdin.take().expect("asked for");
    let sent = text.clone();
    let write = tokio::spawn(async move {
        stdin.write_all(sent.as_bytes()).await.expect("written");
        stdin.shutdown().await.expect("closed");
    });
    let (output, errors) = tokio::join!(all(&mut session.stdout), all(&mut session.stderr));
    assert_eq!(output, text);
    assert_eq!(errors, "a b");
    assert_eq!(session.exit.await, ExecExit::Code(7));
    write.await.expect("sent");
    node.await.expect("ran").expect("ended in order");
}

#[tokio::test]
async fn remote_terminal_receives_resizes() {
    let (here, _node) = session();
    let mut session = exec(here, &pod(), program(true)).await.expect("opened");
    let resize = session.resize.take().expect("a terminal");
    resize.send(TerminalSize { columns: 80, rows: 25 }).expect("taken");
    drop(session.stdin.take());
    assert_eq!(all(&mut session.stdout).await, "80x25;");
    assert_eq!(session.exit.await, ExecExit::Code(7));
}

#[tokio::test]
async fn remote_log_is_complete_and_propagates_its_error() {
    let (here, _node) = session();
    let options = LogOptions {
        container: "c".to_owned(),
        since: Some("2026-11-21T12:00:00.000000001Z".parse().expect("a time")),
        tail_lines: Some(3),
        ..LogOptions::default()
    };
    let expected = format!("p {options:?}\n{}", "x".repeat(3 * CHUNK_BYTES));
    let mut log = logs(here, &pod(), options).await.expect("opened");
    let mut text = Vec::new();
    let error = loop {
        match log.next().await.expect("more") {
            Ok(bytes) => text.extend_from_slice(&bytes),
            Err(error) => break error,
        }
    };
    assert_eq!(String::from_utf8(text).expect("text"), expected);
    assert!(error.to_string().contains("the disk is gone"), "{error}");
    assert!(log.next().await.is_none());
    let output = Some(LogOutput::Stderr);
    let options = LogOptions { container: "c".to_owned(), output, ..LogOptions::default() };
    let mut log = logs(session().0, &pod(), options).await.expect("opened");
    let first = log.next().await.expect("a line").expect("no error");
    assert!(first.windows(12).any(|part| part == b"Some(Stderr)"), "{first:?}");
}

#[tokio::test]
async fn remote_errors_keep_code_and_message() {
    let options = LogOptions { container: "none".to_owned(), ..LogOptions::default() };
    let refused = logs(session().0, &pod(), options).await.err().expect("refused");
    assert_eq!((refused.code, refused.message.as_str()), (400, "container none is not of the pod"));
    let refused = attach(session().0, &pod(), program(false)).await.err().expect("refused");
    assert_eq!((refused.code, refused.message.as_str()), (503, "not now"));
}

#[tokio::test]
async fn client_disconnect_stops_the_server_task() {
    let (here, node) = session();
    let follow = LogOptions { container: "c".to_owned(), follow: true, ..LogOptions::default() };
    let mut log = logs(here, &pod(), follow).await.expect("opened");
    assert!(log.next().await.expect("a line").is_ok());
    drop(log);
    node.await.expect("ran").expect_err("the connection was closed");
    let (here, node) = session();
    drop(exec(here, &pod(), program(false)).await.expect("opened"));
    node.await.expect("ran").expect_err("the connection was closed");
}

#[tokio::test]
async fn node_failure_is_reported_as_failed_exit() {
    let (here, node) = session();
    let session = exec(here, &pod(), program(false)).await.expect("opened");
    node.abort();
    let ExecExit::Failed(reason) = session.exit.await else { panic!("no program ended") };
    assert!(reason.contains("node broke"), "{reason}");
}

#[tokio::test]
async fn remote_port_supports_half_close() {
    let (here, node) = session();
    let mut connection = connect(here, &pod(), 80).await.expect("connected");
    let text = "z".repeat(3 * CHUNK_BYTES);
    connection.writer.write_all(text.as_bytes()).await.expect("written");
    connection.writer.shutdown().await.expect("ended");
    let mut heard = String::new();
    connection.reader.read_to_string(&mut heard).await.expect("read");
    assert_eq!(heard, text.repeat(2));
    drop(connection);
    node.await.expect("ran").expect("ended in order");
    for refused in [connect(session().0, &pod(), 81).await, reach(session().0, &pod(), 81).await] {
        let refused = refused.err().expect("refused");
        assert_eq!((refused.code, refused.message.as_str()), (400, "connection refused"));
    }
    reach(session().0, &pod(), 8080).await.expect("at its address it listens");
    connect(session().0, &pod(), 8080).await.err().expect("at its loopback it does not");
}

#[tokio::test]
async fn remote_machine_serves_log_and_report() {
    let options = BootLog { boot: -1, follow: false, tail_lines: Some(3) };
    let log = machine_log(session().0, "n2", options).await.expect("opened");
    let log: Vec<Bytes> = log.try_collect().await.expect("whole");
    assert_eq!(log.concat(), format!("n2 {options:?}").into_bytes());
    let audit = super::machine_audit(session().0, "n2").await.expect("opened");
    let audit: Vec<Bytes> = audit.try_collect().await.expect("whole");
    assert_eq!(audit.concat(), format!("{}n2", "{}\n".repeat(CHUNK_BYTES)).into_bytes());
    let report = machine_report(session().0, "n2").await.expect("a report");
    assert_eq!(report["hostname"], "n2");
    let usage =
        super::machine_usage(session().0, "n2", StatsDetail::Load).await.expect("in many parts");
    assert_eq!((&*usage.node.node_name, usage.pods.len()), ("n2", 2000));
}

#[tokio::test]
async fn image_upload_completes_or_is_rejected_early() {
    const PARTS: u64 = 20;
    let part = || Ok(Bytes::from(vec![7; CHUNK_BYTES]));
    let give_accepting = |digest: &str, accepted_losses, parts: Vec<std::io::Result<Bytes>>| {
        let image = OsImage { digest: digest.to_owned(), ..OsImage::default() };
        let upload = OsImageUpload { image, accepted_losses };
        let bytes = PARTS * CHUNK_BYTES as u64;
        machine_image(session().0, "n2", upload, bytes, stream::iter(parts).boxed())
    };
    let give = |digest: &str, parts| give_accepting(digest, Vec::new(), parts);
    let whole = || (0..PARTS).map(|_| part()).collect::<Vec<_>>();
    give("sha256:good", whole()).await.expect("taken");
    give_accepting("sha256:bad", vec!["module/a".to_owned()], whole()).await.expect("accepted");
    let refused = give("sha256:bad", whole()).await.expect_err("refused");
    assert_eq!((refused.code, refused.message.as_str()), (422, "not this one"));
    assert_eq!(refused.details.causes.len(), 1);
    let cut = vec![part(), Err(std::io::Error::other("the client is gone"))];
    let refused = give("sha256:good", cut).await.expect_err("cut short");
    assert_eq!(refused.code, 400);
}

#[tokio::test]
async fn archive_upload_returns_loaded_images() {
    let bytes = 3 * CHUNK_BYTES as u64;
    let give = |name: Option<&str>| {
        let archive = ImageArchive { bytes, name: name.map(str::to_owned) };
        let body = stream::iter([Ok(Bytes::from(vec![7; 3 * CHUNK_BYTES]))]).boxed();
        machine_archive(session().0, "n2", archive, body)
    };
    let image = LoadedImage { name: "app".to_owned(), digest: "n2".to_owned(), bytes };
    assert_eq!(give(Some("app")).await.expect("taken"), [image]);
    let refused = give(None).await.expect_err("refused");
    assert_eq!((refused.code, refused.message.as_str()), (400, "it has no name"));
}

#[tokio::test]
async fn unsupported_request_reports_old_machine_version() {
    let (here, mut there) = duplex(1024);
    tokio::spawn(async move { drop(frame::read(&mut there, FRAME_BYTES).await) });
    let refused = machine_report(here, "n2").await.expect_err("no answer");
    assert_eq!(refused.code, 503);
    assert!(refused.message.contains("may be too old"), "{}", refused.message);
}

#[tokio::test(start_paused = true)]
async fn remote_exec_waits_for_a_slow_reader() {
    let (here, _node) = session();
    let mut session = exec(here, &pod(), program(false)).await.expect("opened");
    let mut stdin = session.stdin.take().expect("asked for");
    tokio::spawn(async move { stdin.write_all(&vec![b'y'; 8 * CHUNK_BYTES]).await });
    tokio::time::sleep(10 * FRAME_TIMEOUT).await;
    assert_eq!(all(&mut session.stdout).await.len(), 8 * CHUNK_BYTES);
    assert_eq!(session.exit.await, ExecExit::Code(7));
}
