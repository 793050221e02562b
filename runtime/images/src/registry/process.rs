//! The confined process that speaks DNS, TLS and HTTP with one endpoint for one pull. It holds only that pull's
//! credential.
//!
//! For each request, the parent passes a socket through the child's standard input and writes the request to it. The
//! child answers with the response's head, the chunks of its body, and an end marker. The parent verifies digests and
//! writes the files.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use podium_sandbox::{DOWNLOAD_USER, Mount, Privileges, Sandbox, frame};
use podium_std_ext::MutexExt as _;
use podium_tls::{TrustStore, Url};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use tokio::net::UnixStream;
use tokio::sync::OnceCell;

use super::RegistryError;
use super::transport::{Body, Head, Request, Settings, Transport};

/// The first argument of the process.
pub const DOWNLOAD_ROLE: &str = "download";
const MEMORY_BYTES: usize = 128 << 20;
/// More than the HTTP client's read buffer.
const FRAME_BYTES_MAX: u32 = 4 << 20;
const RESOLVER_FILES: [&str; 3] = ["etc/hosts", "etc/nsswitch.conf", "etc/resolv.conf"];

/// The next part of a body, or `None` at its end.
type Chunk = Result<Option<Bytes>, RegistryError>;

/// Starts the process on first use, and again after it has exited.
pub(super) struct DownloadProcess {
    program: PathBuf,
    running: Mutex<Option<Arc<Running>>>,
}

/// Kills the process when dropped.
struct Running {
    control: net::UnixStream,
    _child: tokio::process::Child,
}

impl DownloadProcess {
    pub(super) fn new(program: PathBuf) -> Self {
        Self { program, running: Mutex::default() }
    }

    /// Runs [`Transport::fetch`] in the process. Its exit counts as a lost connection, so the download is resumed.
    pub(super) async fn fetch(
        &self,
        transport: &Transport,
        request: &Request,
        url: &Url,
    ) -> Result<(Head, Body), RegistryError> {
        let place = transport.base_url();
        let what = request.what.clone();
        let to_error = move |error: io::Error| RegistryError::Connection {
            place: place.clone(),
            what: what.clone(),
            reason: format!("the download process failed: {error}"),
        };
        let (mut socket, running) = self.connect().map_err(&to_error)?;
        frame::send(&mut socket, &(&transport.settings, request, url.as_str()))
            .await
            .map_err(&to_error)?;
        let head: Result<Head, RegistryError> =
            frame::receive(&mut socket, FRAME_BYTES_MAX).await.map_err(&to_error)?;
        // The stream holds `running`, which keeps the process alive until the body is read.
        let body = stream::try_unfold(
            (socket, running, to_error),
            |(mut socket, running, to_error)| async move {
                let chunk: Chunk =
                    frame::receive(&mut socket, FRAME_BYTES_MAX).await.map_err(&to_error)?;
                Ok(chunk?.map(|bytes| (bytes, (socket, running, to_error))))
            },
        );
        Ok((head?, body.boxed()))
    }

    fn connect(&self) -> io::Result<(UnixStream, Arc<Running>)> {
        let mut current = self.running.lock_unpoisoned();
        if let Some(running) = &*current
            && let Ok(socket) = running.connect()
        {
            return Ok((socket, Arc::clone(running)));
        }
        let running = current.insert(Arc::new(Running::start(&self.program)?));
        Ok((running.connect()?, Arc::clone(running)))
    }
}

impl Running {
    fn start(program: &Path) -> io::Result<Self> {
        let (control, child_end) = net::UnixStream::pair()?;
        control.set_nonblocking(true)?;
        let mut command =
            tokio::process::Command::from(podium_sandbox::command(program, DOWNLOAD_ROLE));
        command.envs(std::env::vars_os().filter(|(name, _)| name == "SSL_CERT_FILE"));
        command.stdin(OwnedFd::from(child_end)).stdout(Stdio::null()).kill_on_drop(true);
        Ok(Self { control, _child: command.spawn()? })
    }

    fn connect(&self) -> io::Result<UnixStream> {
        let (socket, child_end) = UnixStream::pair()?;
        let descriptors = [child_end.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));
        rustix::net::sendmsg(
            &self.control,
            &[IoSlice::new(&[0])],
            &mut ancillary,
            SendFlags::empty(),
        )?;
        Ok(socket)
    }
}

/// The entry point of the process. Returns when the parent closes its standard input.
pub fn serve_downloads() -> io::Result<()> {
    let system_trust = TrustStore::system();
    let mounts = RESOLVER_FILES.map(|path| Mount {
        source: Path::new("/").join(path),
        target: path.into(),
        is_writable: false,
    });
    let mounts = mounts.into_iter().filter(|mount| mount.source.exists()).collect();
    let privileges = Privileges::Network { user: DOWNLOAD_USER, binds_low_ports: false };
    Sandbox { role: DOWNLOAD_ROLE, privileges, mounts, memory_bytes: MEMORY_BYTES }.enter()?;

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(4)
        .enable_all()
        .build()?;
    let transport = Arc::new(OnceCell::new());
    while let Some(socket) = receive_socket()? {
        runtime.spawn(respond(socket, Arc::clone(&transport), system_trust.clone()));
    }
    Ok(())
}

fn receive_socket() -> io::Result<Option<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    rustix::net::recvmsg(
        io::stdin(),
        &mut [IoSliceMut::new(&mut [0])],
        &mut ancillary,
        RecvFlags::empty(),
    )?;
    let Some(RecvAncillaryMessage::ScmRights(mut descriptors)) = ancillary.drain().next() else {
        return Ok(None);
    };
    Ok(descriptors.next())
}

/// Serves one request in the download process: sends the response's head, and then its body in chunks.
async fn respond(
    socket: OwnedFd,
    transport: Arc<OnceCell<Transport>>,
    system_trust: TrustStore,
) -> io::Result<()> {
    let mut socket = UnixStream::from_std(socket.into())?;
    let (settings, request, url): (Settings, Request, String) =
        frame::receive(&mut socket, frame::REQUEST_BYTES_MAX).await?;
    let transport = transport
        .get_or_try_init(|| async { Transport::new(settings, Some(system_trust)) })
        .await
        .map_err(io::Error::other)?;
    let response = transport.fetch(&request, url.parse().map_err(io::Error::other)?).await;
    let (head, mut body) = match response {
        Ok(response) => response,
        Err(error) => return frame::send(&mut socket, &Err::<Head, _>(error)).await,
    };
    frame::send(&mut socket, &Ok::<_, RegistryError>(head)).await?;
    loop {
        let chunk: Chunk = body.try_next().await;
        frame::send(&mut socket, &chunk).await?;
        if !matches!(chunk, Ok(Some(_))) {
            return Ok(());
        }
    }
}
